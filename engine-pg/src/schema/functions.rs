//! Verifying the installed functions against `functions.sql`.
//!
//! The schema's revision doesn't prove that its functions are right. Their bodies contain the
//! schema's name, so a rename breaks them, and a copy of the tables may not include them. An older
//! release that repairs either problem installs its own versions. We therefore compare the bodies
//! whenever a store is opened. See `docs/decisions/compatibility.md`.

use std::sync::LazyLock;

use alkstore::engine::Topic;
use sqlx::PgConnection;

use super::Schema;
use super::migrations::early_functions;
use super::reserve::RESERVED_IDS;
use crate::notify::{HAS_ROOM, NO_SENDER, encode};
use crate::queue::watermark::TOOK_LONG;
use crate::sql::literal;
use crate::{queue, stream};

const CREATE: &str = "CREATE OR REPLACE FUNCTION {schema}.";

/// SQL that creates all functions, triggers and grants. Like a migration, it still contains the
/// placeholders for [`Schema::text`].
pub(super) static FUNCTIONS: LazyLock<String> = LazyLock::new(|| {
    let wake = |topic| literal(&encode(NO_SENDER, topic));
    let functions = queue::complete_functions(include_str!("functions.sql"));
    let functions = stream::complete_functions(&functions)
        .replace("{reserved_ids}", &RESERVED_IDS.to_string())
        .replace("{took_long}", TOOK_LONG)
        .replace("{has_room}", HAS_ROOM)
        .replace("{queue_wake}", &wake(Topic::queue("")))
        .replace("{stream_wake}", &wake(Topic::stream("")));
    functions + early_functions()
});

/// Returns the names of all functions.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    let functions = FUNCTIONS.split(CREATE).skip(1);
    functions.filter_map(|function| function.split('(').next())
}

/// How the installed functions differ from this release's.
#[derive(Debug, Default)]
pub(super) struct Functions {
    /// Functions that don't exist, or that still use the schema's previous name.
    pub(super) missing: Vec<&'static str>,
    /// SQL that replaces the functions whose bodies differ, without touching tables or grants.
    pub(super) replacements: String,
}

impl Schema {
    pub(super) async fn compare_functions(
        &self,
        connection: &mut PgConnection,
    ) -> sqlx::Result<Functions> {
        let (names, mut bodies, mut statements) = (Vec::from_iter(names()), Vec::new(), Vec::new());
        for function in FUNCTIONS.split(CREATE).skip(1) {
            let mut parts = function.split("{quote}");
            let [head, body] = [(); 2].map(|()| parts.next().unwrap_or_default());
            bodies.push(self.text(body));
            statements.push([CREATE, head, "{quote}", body, "{quote};"].concat());
        }
        // The application may have overloads with the same names, so any matching body is enough.
        let text = "SELECT (
                SELECT bool_or(prosrc = body) FROM pg_proc
                WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = $3) AND proname = name::name
                    AND (strpos(prosrc, $4) > 0 OR strpos(body, $4) = 0)
            ) FROM unnest($1, $2) WITH ORDINALITY AS given (name, body, ordinal) ORDER BY ordinal";
        let query = sqlx::query_scalar(text).bind(&names).bind(bodies);
        let query = query.bind(&self.name).bind(format!(" {}.", self.quoted()));
        let are_same: Vec<Option<bool>> = query.persistent(false).fetch_all(connection).await?;
        let mut functions = Functions::default();
        for ((name, statement), is_same) in names.into_iter().zip(statements).zip(are_same) {
            match is_same {
                None => functions.missing.push(name),
                Some(false) => functions.replacements += &statement,
                Some(true) => {}
            }
        }
        Ok(functions)
    }
}
