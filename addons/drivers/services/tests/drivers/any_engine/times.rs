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
async fn offsets_are_compared_as_text<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    set(store, "2027-01-04T03:00:00Z".parse()?).await?;
    let input = "2027-01-04T04:00:00+02:00";
    let earlier = DateTime::parse_from_rfc3339(input)?;
    assert_eq!(is_after(store, earlier).await?, pick(store, false, true));

    let since: DateTime<Utc> = DateTime::parse_from_rfc3339(input)?.to_utc();
    assert!(is_after(store, since).await?);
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
async fn the_time_crate_compares_wrongly_even_in_utc<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let whole = OffsetDateTime::UNIX_EPOCH;
    let update = query("UPDATE visits SET at = $1").bind(whole + SECOND / 2);
    update.execute(store).await?;
    // As text, `00:00:00.5Z` is less than `00:00:00Z`.
    assert_eq!(is_after(store, whole).await?, pick(store, false, true));

    // The stored text also differs from chrono's, until the row is written again.
    let at: DateTime<Utc> = query_scalar("SELECT at FROM visits")
        .fetch_one(store)
        .await?;
    let is_equal = || query_scalar::<bool>("SELECT at = $1 FROM visits").bind(at);
    assert_eq!(is_equal().fetch_one(store).await?, pick(store, false, true));
    set(store, at).await?;
    assert!(is_equal().fetch_one(store).await?);
    assert!(is_after(store, DateTime::<Utc>::from(SystemTime::from(whole))).await?);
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
