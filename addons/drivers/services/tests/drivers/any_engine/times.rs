//! SQLite stores times as text, and compares them as text.

use std::time::SystemTime;

use alkstore::{Engine, SECOND, Store};
use alkstore_sql::{Parameter, query, query_scalar};
use alkstore_test::TestDb;
use chrono::{DateTime, NaiveDate, Utc};
use sqlx::types::time::OffsetDateTime;

use super::{pick, run};
use crate::support::Result;

async fn create_visit<E: Engine>(db: &TestDb<E>) -> Result {
    let create = "CREATE TABLE visits (at TIMESTAMPTZ DEFAULT CURRENT_TIMESTAMP)";
    run(db.store(), &[create, "INSERT INTO visits DEFAULT VALUES"]).await
}

async fn set<E: Engine>(store: &Store<E>, time: DateTime<Utc>) -> sqlx::Result<DateTime<Utc>> {
    query("UPDATE visits SET at = $1")
        .bind(time)
        .execute(store)
        .await?;
    query_scalar("SELECT at FROM visits").fetch_one(store).await
}

async fn is_after<E: Engine>(store: &Store<E>, time: impl Parameter<'_>) -> sqlx::Result<bool> {
    query_scalar("SELECT at > $1 FROM visits")
        .bind(time)
        .fetch_one(store)
        .await
}

#[alkstore_test::test(setup = create_visit, locale = "en-US")]
async fn current_timestamp_has_another_format<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let at: DateTime<Utc> = query_scalar("SELECT at FROM visits")
        .fetch_one(store)
        .await?;
    let earlier = at - SECOND;
    // The formats only differ after the date.
    let is_midnight = earlier.date_naive() != at.date_naive();
    assert_eq!(
        is_after(store, earlier).await?,
        pick(store, is_midnight, true)
    );

    set(store, at).await?;
    assert!(is_after(store, earlier).await?);
    assert!(!is_after(store, at + SECOND / 2).await?);
    Ok(())
}

#[alkstore_test::test(setup = create_visit, locale = "en-US")]
async fn a_time_with_an_offset_is_bound_in_utc<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    set(store, "2027-01-04T03:00:00Z".parse()?).await?;
    assert!(
        is_after(
            store,
            DateTime::parse_from_rfc3339("2027-01-04T04:00:00+02:00")?
        )
        .await?
    );
    for fraction in ["", ".5", ".000120", ".123456789"] {
        let local = DateTime::parse_from_rfc3339(&format!("1969-12-31T20:00:00{fraction}-03:30"))?;
        let is_equal = query_scalar::<bool>("SELECT $1 = $2 AND $1 = $3").bind(local.to_utc());
        let is_equal = is_equal
            .bind(Some(local))
            .bind(OffsetDateTime::from(SystemTime::from(local)));
        assert!(is_equal.fetch_one(store).await?, "{local}");
    }
    let is_null = query_scalar::<bool>("SELECT $1 IS NULL").bind(None::<OffsetDateTime>);
    assert!(is_null.fetch_one(store).await?);
    Ok(())
}

#[alkstore_test::test(setup = create_visit, locale = "en-US")]
async fn postgres_keeps_only_microseconds<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let nanos = "2027-01-04T03:04:05.123456789Z".parse()?;
    let micros = "2027-01-04T03:04:05.123456Z".parse()?;
    assert_eq!(set(store, nanos).await?, pick(store, nanos, micros));

    assert_eq!(set(store, micros).await?, micros);
    Ok(())
}

#[alkstore_test::test(setup = create_visit, locale = "en-US")]
async fn the_time_crates_fractions_compare_correctly<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let whole = OffsetDateTime::UNIX_EPOCH;
    let update = query("UPDATE visits SET at = $1").bind(whole + SECOND / 2);
    update.execute(store).await?;
    // In its own format, `00:00:00.5Z` would be less than `00:00:00Z`.
    assert!(is_after(store, whole).await?);
    let at = query_scalar::<OffsetDateTime>("SELECT at FROM visits");
    assert_eq!(at.fetch_one(store).await?, whole + SECOND / 2);
    let last_second_of_9999 = OffsetDateTime::from_unix_timestamp(253_402_300_799)?;
    assert!(!is_after(store, last_second_of_9999).await?);
    Ok(())
}

#[alkstore_test::test(setup = create_visit, locale = "en-US")]
async fn a_cast_to_a_date_is_the_year_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let at = set(store, "2027-01-04T23:30:00Z".parse()?).await?;
    let cast = query_scalar::<String>("SELECT CAST(CAST(at AS DATE) AS TEXT) FROM visits");
    assert_eq!(
        cast.fetch_one(store).await?,
        pick(store, "2027", "2027-01-04")
    );

    let date = query_scalar::<NaiveDate>("SELECT date(at) FROM visits");
    assert_eq!(date.fetch_one(store).await?, at.date_naive());
    Ok(())
}
