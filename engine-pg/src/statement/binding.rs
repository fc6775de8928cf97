//! Binding values to a statement's parameters.

use sqlx::Type;
use sqlx::encode::Encode;
use sqlx::error::BoxDynError;
use sqlx::postgres::PgArguments;

use super::Declared;

/// Builds [`Arguments`]: `arguments![queue, id = job.id]`, where `queue` is short for `queue = queue`.
/// `arguments![existing; queue]` appends to `existing`.
macro_rules! arguments {
    (@value $name:ident) => { $name };
    (@value $name:ident $value:expr) => { $value };
    ($($name:ident $(= $value:expr)?),* $(,)?) => {
        $crate::statement::arguments![$crate::statement::Arguments::default(); $($name $(= $value)?),*]
    };
    ($before:expr; $($name:ident $(= $value:expr)?),* $(,)?) => {
        $before$(.add(stringify!($name), $crate::statement::arguments!(@value $name $($value)?)))*
    };
}
pub(crate) use arguments;

/// The arguments of a statement, in the order in which it declares them.
pub(crate) struct Arguments {
    values: Result<PgArguments, BoxDynError>,
    #[cfg(debug_assertions)]
    names: Vec<&'static str>,
}

impl Default for Arguments {
    fn default() -> Self {
        Self {
            values: Ok(PgArguments::default()),
            #[cfg(debug_assertions)]
            names: Vec::new(),
        }
    }
}

impl Arguments {
    #[must_use]
    pub(crate) fn add<'t, T>(mut self, _name: &'static str, value: T) -> Self
    where
        T: Encode<'t, sqlx::Postgres> + Type<sqlx::Postgres>,
    {
        use sqlx::Arguments as _;
        #[cfg(debug_assertions)]
        self.names.push(_name);
        if let Ok(values) = &mut self.values
            && let Err(error) = values.add(value)
        {
            self.values = Err(error);
        }
        self
    }

    /// Adds an array with one value for each item.
    #[must_use]
    pub(crate) fn add_column<'t, I, T>(
        self,
        name: &'static str,
        items: &'t [I],
        value: impl Fn(&'t I) -> T,
    ) -> Self
    where
        Vec<T>: Encode<'t, sqlx::Postgres> + Type<sqlx::Postgres>,
    {
        self.add(name, items.iter().map(value).collect::<Vec<_>>())
    }

    /// Returns the encoded values. A debug build panics unless they are the declared ones.
    pub(crate) fn finish(self, _declared: &Declared, _sql: &str) -> sqlx::Result<PgArguments> {
        #[cfg(debug_assertions)]
        assert_eq!(
            self.names,
            Vec::from_iter(_declared.names()),
            "the bound names differ from the declared ones in: {_sql}"
        );
        self.values.map_err(sqlx::Error::Encode)
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[rstest::rstest]
    #[case("id, claims")]
    #[should_panic(expected = "the bound names differ")]
    #[case::swapped("claims, id")]
    #[should_panic(expected = "the bound names differ")]
    #[case::unbound("id, claims, queue")]
    #[should_panic(expected = "the bound names differ")]
    #[case::undeclared("id")]
    fn bound_names_must_be_the_declared_ones(#[case] declared: &str) {
        let id = 1_i64;
        let arguments = arguments![id, claims = 2_i64];
        assert!(arguments.finish(&Declared::new(declared), "").is_ok());
    }
}
