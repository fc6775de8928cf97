//! The examples of the guide's page on serving many tenants.

#[path = "tenants/app.rs"]
mod app;

use alkstore::worker::{Failure, Worker};
use alkstore::{DAY, Engine, Headers, QueueDef, Result, StopToken, Store, Tx};
use alkstore_postgres::Postgres;
use alkstore_test::TestDb;

use app::App;

const PAGE: &str = include_str!("../../../guide/tenants.md");

/// Returns the code of the page's blocks in one language.
fn blocks(tag: &str) -> impl Iterator<Item = &'static str> {
    let blocks = PAGE.split("```").filter_map(|block| block.split_once('\n'));
    blocks.filter_map(move |(found, code)| (found == tag).then_some(code))
}

/// Returns the page's SQL block that contains `text`.
fn sql_block(text: &str) -> &'static str {
    let block = blocks("sql").find(|code| code.contains(text));
    block.expect("a block of SQL")
}

#[test]
fn the_rust_blocks_are_copied_from_this_file() {
    // The page is narrower, so rustfmt breaks its lines elsewhere, and adds trailing commas.
    let unformatted = |code: &str| String::from_iter(code.split_whitespace()).replace(",)", ")");
    let source = unformatted(include_str!("tenants.rs"));
    for code in blocks("rust,ignore") {
        assert!(source.contains(&unformatted(code)), "{code}");
    }
    assert_eq!(
        blocks("rust,ignore").count(),
        PAGE.matches("```rust").count()
    );
}

const FEES: QueueDef<i64> = QueueDef::new("fees");

async fn send_fee(store: &Store<Postgres>, tenant: &str, cents: i64) -> Result<i64> {
    let fees = store.queue_of(FEES);
    fees.job(&cents).header("tenant", tenant).send().await
}

fn for_tenant<E: Engine>(store: &Store<E>, tenant: String) -> Store<E> {
    store.clone().with_headers(move |headers| {
        headers.insert("tenant", &tenant);
    })
}

#[alkstore_test::test]
async fn only_the_tenants_clone_adds_the_header<E: Engine>(db: TestDb<E>) -> Result<()> {
    let acme = for_tenant(db.store(), "acme".to_owned());
    let traced = acme.clone().with_headers(|_| {});
    for (store, expected) in [
        (&acme, Some("acme")),
        (db.store(), None),
        (&traced, Some("acme")),
    ] {
        let queue = store.queue_of(FEES);
        let id = queue.job(&5).send().await?;
        let job = queue.get_job(id).await?.expect("the job");
        assert_eq!(job.headers.get("tenant"), expected);
    }
    Ok(())
}

async fn set_tenant(tx: &mut Tx<Postgres>, headers: &Headers) -> Result<(), Failure> {
    let Some(tenant) = headers.get("tenant") else {
        return Err(Failure::permanent("the job has no tenant"));
    };
    sqlx::query("SELECT set_config('app.tenant', $1, true)")
        .bind(tenant)
        .execute(tx.connection())
        .await?;
    Ok(())
}

async fn add_fee(tx: &mut Tx<Postgres>, cents: i64) -> Result<(), Failure> {
    sqlx::query("UPDATE invoices SET cents = cents + $1")
        .bind(cents)
        .execute(tx.connection())
        .await?;
    Ok(())
}

fn biller(store: &Store<Postgres>) -> Worker<Postgres, ()> {
    let source = store.queue_of(FEES).slots(1).per_commit(10);
    let worker = store.worker("biller", ());
    worker.handle_tx(source, async |tx, attempt, cents| {
        set_tenant(tx, &attempt.headers).await?;
        add_fee(tx, cents).await
    })
}

/// Leaves the setting alone if the job has no tenant.
fn careless_biller(store: &Store<Postgres>) -> Worker<Postgres, ()> {
    let fees = store.queue_of(FEES);
    let worker = store.worker("biller", ());
    worker.handle_tx(fees.slots(1).per_commit(10), async |tx, attempt, cents| {
        if attempt.headers.get("tenant").is_some() {
            set_tenant(tx, &attempt.headers).await?;
        }
        add_fee(tx, cents).await
    })
}

/// Runs fees of 1 for acme, 2 for globex and 50 without a tenant.
/// Returns the total of acme's and globex's fees that weren't meant for them.
async fn wrong_fees(
    worker: fn(&Store<Postgres>) -> Worker<Postgres, ()>,
    dead: u64,
) -> Result<[i64; 2], Failure> {
    let app = App::new();
    app.migrate(sql_block("CREATE POLICY"));
    app.sql("INSERT INTO invoices VALUES ('acme', 0), ('globex', 0)");
    let store = app.open().await?;
    let fees = store.queue_of(FEES);
    for _ in 0..10 {
        send_fee(&store, "acme", 1).await?;
        send_fee(&store, "globex", 2).await?;
        fees.job(&50).send().await?;
    }
    let summary = worker(&store).run_until_idle(StopToken::new()).await?;
    assert_eq!((summary.done, summary.dead), (30 - dead, dead));
    store.close().await;
    let cents = |tenant| {
        let select = format!("SELECT cents FROM invoices WHERE tenant = '{tenant}'");
        app.sql(&select).parse::<i64>()
    };
    Ok([cents("acme")? - 10, cents("globex")? - 20])
}

#[tokio::test]
async fn a_job_without_a_tenant_sees_no_rows_with_per_commit() -> Result<(), Failure> {
    assert_eq!(wrong_fees(biller, 10).await?, [0, 0]);
    assert_eq!(wrong_fees(careless_biller, 0).await?, [0, 0]);
    Ok(())
}

/// Works like `SET LOCAL search_path`, but binds the name as text. `quote_ident` keeps a name with a comma
/// or capital letters intact. `public` isn't on this path, so refer to shared tables as in `public.plans`.
///
/// Postgres truncates schema and role names to 63 bytes, so two long names could select the same schema.
/// Build them from a short id.
async fn set_schema(tx: &mut Tx<Postgres>, headers: &Headers) -> Result<(), Failure> {
    let Some(tenant) = headers.get("tenant") else {
        return Err(Failure::permanent("the job has no tenant"));
    };
    sqlx::query("SELECT set_config('search_path', quote_ident($1), true)")
        .bind(format!("tenant_{tenant}"))
        .execute(tx.connection())
        .await?;
    Ok(())
}

#[tokio::test]
async fn one_store_serves_a_schema_for_each_tenant() -> Result<()> {
    let app = App::new();
    let store = app.open().await?;
    let fees = store.queue_of(FEES);
    // The last name would be a list of two schemas if it weren't quoted.
    let mut tenants = Vec::from_iter((0..20).map(|number| number.to_string()));
    tenants.push("0, Ltd".to_owned());
    for (cents, tenant) in (1..).zip(&tenants) {
        let schema = format!(r#""tenant_{tenant}""#);
        let create = sql_block("CREATE SCHEMA").replace("tenant_acme", &schema);
        app.migrate(&format!(
            "{create} INSERT INTO {schema}.invoices VALUES (0)"
        ));
        send_fee(&store, tenant, cents).await?;
    }
    send_fee(&store, "unknown", 500).await?;
    fees.job(&500).send().await?;

    let worker = store.worker("biller", ());
    let worker = worker.handle_tx(fees.slots(4), async |tx, attempt, cents| {
        set_schema(tx, &attempt.headers).await?;
        add_fee(tx, cents).await
    });
    let failures = worker.drain_now().await?.failures;
    assert_eq!(failures.len(), 2);
    for error in [
        r#"relation "invoices" does not exist"#,
        "the job has no tenant",
    ] {
        assert!(
            failures.iter().any(|failure| failure.error.contains(error)),
            "{failures:?}"
        );
    }
    for (cents, tenant) in (1..).zip(&tenants) {
        let select = format!(r#"SELECT cents FROM "tenant_{tenant}".invoices"#);
        assert_eq!(app.sql(&select), cents.to_string());
    }
    let within_budget = format!(
        "SELECT count(*) <= 12 FROM pg_stat_activity WHERE usename = '{}'",
        app.role
    );
    assert_eq!(app.sql(&within_budget), "t");
    store.close().await;
    Ok(())
}

async fn place_order(store: &Store<Postgres>, tenant: &str) -> Result<(), Failure> {
    let fees = store.queue_of(FEES);
    let mut tx = store.begin_tx().await?;
    // Send first, because the tenant's role can't write to alkstore's tables.
    let fee = fees.job(&5).header("tenant", tenant);
    fee.send_tx(&mut tx).await?;

    sqlx::query("SELECT set_config('role', $1, true)")
        .bind(format!("tenant_{tenant}"))
        .execute(tx.connection())
        .await?;
    sqlx::query("INSERT INTO orders (placed_by) VALUES (current_user)")
        .execute(tx.connection())
        .await?;
    Ok(tx.commit().await?)
}

#[tokio::test]
async fn a_job_commits_with_a_write_under_the_tenants_role() -> Result<(), Failure> {
    let app = App::new();
    let role = format!("tenant_{}", app.tenant);
    app.migrate("CREATE TABLE orders (placed_by TEXT)");
    let grants = sql_block("GRANT").replace("TO app", &format!("TO {}", app.role));
    // The role already exists.
    let (_, grants) = grants.split_once('\n').expect("several statements");
    app.sql(&grants.replace("tenant_acme", &role));
    let store = app.open().await?;
    let fees = store.queue_of(FEES);

    place_order(&store, &app.tenant).await?;
    assert_eq!(app.sql("SELECT placed_by FROM orders"), role);
    assert_eq!(app.sql("SELECT count(*) FROM alkstore.jobs"), "1");

    let mut tx = store.begin_tx().await?;
    let switch = sqlx::query("SELECT set_config('role', $1, true)").bind(&role);
    switch.execute(tx.connection()).await?;
    let error = fees.job(&5).send_tx(&mut tx).await.unwrap_err();
    assert!(
        format!("{error:#}").contains("permission denied"),
        "{error:#}"
    );
    drop(tx);
    store.close().await;
    Ok(())
}

const TICKS: QueueDef<String> = QueueDef::new("ticks");

async fn charge_daily<E: Engine>(store: &Store<E>, tenant: String, zone: &str) -> Result<()> {
    let ticks = store.queue_of(TICKS);
    let name = format!("daily fee:{tenant}");
    ticks.job(&tenant).cron(&name, "0 6 * * *", zone).await?;
    Ok(())
}

/// Sends the fee in the transaction that completes the scheduled job, so each tick sends one fee.
fn relay<E: Engine>(store: &Store<E>) -> Worker<E, ()> {
    let (ticks, fees) = (store.queue_of(TICKS), store.queue_of(FEES));
    let worker = store.worker("relay", ());
    worker.handle_tx(ticks.slots(1), async move |tx, _, tenant| {
        let fee = fees.job(&5).header("tenant", &tenant).group(&tenant);
        fee.send_tx(tx).await?;
        Ok(())
    })
}

#[alkstore_test::test]
async fn each_tenants_schedule_sends_a_job_with_its_header<E: Engine>(db: TestDb<E>) -> Result<()> {
    let store = db.store();
    let other = for_tenant(store, "other".to_owned());
    let ticks = other.queue_of(TICKS);
    let fees = store.queue_of(FEES);
    // Neither zone has daylight saving, so any 24 hours contain one tick of each schedule.
    charge_daily(&other, "acme".to_owned(), "UTC").await?;
    charge_daily(&other, "globex".to_owned(), "Asia/Tokyo").await?;

    // Even this store's header doesn't reach a schedule's jobs.
    let id = other.run_schedule("daily fee:acme").await?.expect("a job");
    assert!(
        ticks
            .get_job(id)
            .await?
            .expect("the job")
            .headers
            .is_empty()
    );
    ticks.cancel(id).await?;

    let (seen, tenants) = std::sync::mpsc::channel();
    let worker = relay(store).handle(fees.slots(1), async move |attempt, _| {
        let tenant = attempt.headers.get("tenant").expect("a header");
        assert_eq!(attempt.group.as_deref(), Some(tenant));
        Ok(seen.send(tenant.to_owned())?)
    });
    assert_eq!(worker.drain_for(db.clock(), DAY).await?.failures, vec![]);
    let mut tenants = Vec::from_iter(tenants.try_iter());
    tenants.sort();
    assert_eq!(tenants, ["acme", "globex"]);
    Ok(())
}
