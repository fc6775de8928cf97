//! Binding the values that SQLite would get wrong.
//!
//! We don't know a value's Rust type, so we go by its type on Postgres.

use jiff::fmt::temporal::Pieces;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgTypeInfo};
use sqlx::sqlite::SqliteArguments;
use sqlx::{Arguments as _, Encode, Postgres, TypeInfo as _};

use crate::query::Parameter;

pub(crate) fn add<'t, T: Parameter<'t>>(
    all: &mut SqliteArguments,
    value: &T,
    kind: &PgTypeInfo,
) -> Result<(), BoxDynError> {
    match kind.name() {
        "FLOAT4" | "FLOAT8" => {
            let mut bytes = PgArgumentBuffer::default();
            _ = Encode::<Postgres>::encode_by_ref(value, &mut bytes)?;
            check_is_number(&bytes)?;
        }
        "TIMESTAMPTZ" => {
            let mut alone = SqliteArguments::default();
            alone.add(value)?;
            if let Some(time) = in_utc(&alone)? {
                return all.add(time);
            }
        }
        _ => {}
    }
    all.add(value)
}

fn check_is_number(bytes: &[u8]) -> Result<(), BoxDynError> {
    let is_nan = bytes
        .try_into()
        .is_ok_and(|bytes| f64::from_be_bytes(bytes).is_nan())
        || bytes
            .try_into()
            .is_ok_and(|bytes| f32::from_be_bytes(bytes).is_nan());
    match is_nan {
        true => Err("SQLite would store NaN as NULL: bind `None` for a missing value".into()),
        false => Ok(()),
    }
}

/// Returns a time as chrono's `DateTime<Utc>` is stored, unless it already has that form. SQLite compares
/// times as text, which only works if they all have the same.
fn in_utc(time: &SqliteArguments) -> Result<Option<String>, BoxDynError> {
    // sqlx only shows an encoded value through `Debug`, and the encoding for Postgres lacks the nanoseconds.
    let shown = format!("{time:?}");
    let Some(text) = shown
        .split('"')
        .nth(1)
        .filter(|text| !text.ends_with("+00:00"))
    else {
        return Ok(None);
    };
    // A `Timestamp` can't hold 9999-12-31, which often stands for "never".
    let pieces = Pieces::parse(text)?;
    let offset = pieces
        .to_numeric_offset()
        .ok_or("a time lacks its offset")?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let time = local.checked_sub(jiff::SignedDuration::from(offset))?;
    let digits = match time.subsec_nanosecond() {
        0 => 0,
        nanos if nanos % 1_000_000 == 0 => 3,
        nanos if nanos % 1000 == 0 => 6,
        _ => 9,
    };
    Ok(Some(format!("{time:.digits$}+00:00")))
}
