//! Tests a rolling deploy and its rollback under load.
//!
//! `.ci/last-release` builds this program against both the previous release and the working tree,
//! so it can only use the release's API.
//!
//! ```text
//! rolling-deploy deploy OLD URL    upgrades an empty database from the build OLD to this one, and back
//! rolling-deploy refusal OLD URL   checks that OLD refuses a database that this build has created
//! rolling-deploy instance URL      runs one instance of the application, for the two checks
//! rolling-deploy database          prints a new Postgres database's URL, and keeps it until stdin closes
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

mod instance;
mod shop;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use instance::{Instance, Request};
use shop::{Begun, Order, Shop};

type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The version of alkstore in this build.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How long an open transaction keeps a starting instance waiting on SQLite. That is enough for the
/// instance to reach its migration, and well within every writer's busy timeout.
const SQLITE_TRANSACTION: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["deploy", old, url] => {
            let handed_over = deploy(Path::new(old), &std::env::current_exe()?, url)?;
            audit(url, &handed_over).await
        }
        ["refusal", old, url] => check_refusal(old, url).await,
        ["instance", url] => instance::serve(url).await,
        #[cfg(unix)]
        ["database"] => {
            let database = alkstore_test_postgres::PostgresServer::shared().create_database();
            println!("{}", database.url());
            std::io::read_to_string(std::io::stdin())?;
            Ok(())
        }
        _ => Err("unknown arguments: run .ci/last-release".into()),
    }
}

/// Replaces the old version with the new one, and then the new with the old. Returns the orders that
/// one version began and the other finished.
///
/// While both run, chance decides which one gets a job. The returned orders begin and finish while
/// only one is running, so that every run tests both directions.
fn deploy(old: &Path, new: &Path, url: &str) -> Result<Vec<Order>> {
    let mut running = Instance::start(old, url)?;
    running.tell(&Request::Work)?;
    let mut handed_over = Vec::new();
    for (change, program) in [("upgrade", new), ("rollback", old)] {
        let begun: Vec<Begun> = running.ask(&Request::Begin)?;
        let mut next = start_beside(&mut running, program, url)?;
        next.tell(&Request::Work)?;
        running.tell(&Request::Work)?;
        running.stop()?;
        handed_over.extend(begun.iter().map(|begun| begun.order.clone()));
        next.tell(&Request::Finish(begun))?;
        next.tell(&Request::Work)?;
        println!("ok: both versions work during the {change}");
        running = next;
    }
    running.stop()?;
    Ok(handed_over)
}

/// Starts an instance, and waits until it has opened the store, which migrates the schema. The
/// running instance keeps working meanwhile, and exits if one of its calls fails.
///
/// A short migration could pass between two of those calls, so the running instance also has a
/// transaction open. On Postgres, it stays open until the store has opened, so a migration that would
/// block senders times out. On SQLite, it blocks every writer, so the migration must wait for it.
fn start_beside(running: &mut Instance, program: &Path, url: &str) -> Result<Instance> {
    let (_, before): (i64, i64) = running.ask(&Request::Schema)?;
    running.tell(&Request::OpenTransaction)?;
    let mut next = Instance::start(program, url)?;
    if url.starts_with("postgres") {
        next.ask::<(i64, i64)>(&Request::Schema)?;
    } else {
        std::thread::sleep(SQLITE_TRANSACTION);
    }
    running.tell(&Request::Commit)?;
    let (version, revision): (i64, i64) = next.ask(&Request::Schema)?;
    println!(
        "ok: opened during an open transaction, at revision {before} before and {revision} \
         afterwards, with version {version}"
    );
    Ok(next)
}

/// A new database has this release's own version, so there is no rolling back from it.
async fn check_refusal(old: &str, url: &str) -> Result {
    Shop::open(url).await?.store.close().await;
    let mut instance = Command::new(old);
    instance.args(["instance", url]).stdin(Stdio::null());
    let output = instance.output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("supports versions up to"),
        "the old version ended with {}: {error}",
        output.status
    );
    println!("ok: the old version refuses a database that the new one has created");
    Ok(())
}

async fn audit(url: &str, handed_over: &[Order]) -> Result {
    let shop = Shop::open(url).await?;
    // A duplicate job or event might not have been handled yet.
    shop.worker().drain_now().await?;
    let orders = shop.orders().await?;
    let (mut by_old, mut by_new, mut shared) = (0, 0, Vec::new());
    for order in &orders {
        let mut effects = shop.effects(order).await?;
        let mut found = Vec::from_iter(effects.iter().map(|effect| &*effect.name));
        let mut expected = [shop::EARLY_EFFECTS, order.kind.late_effects()].concat();
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected, "the effects of {order:?}");

        let new = effects
            .iter()
            .filter(|effect| effect.version == VERSION)
            .count();
        by_new += new;
        by_old += effects.len() - new;
        effects.retain(|effect| !effect.name.ends_with("consumer"));
        if effects
            .iter()
            .any(|effect| effect.version != effects[0].version)
        {
            shared.push(order);
        }
    }
    for order in handed_over {
        assert!(shared.contains(&order), "{order:?} didn't change versions");
    }
    // One transaction was open during the upgrade, and one during the rollback.
    assert_eq!(shop.count_long_transactions().await?, (2, 2));
    println!(
        "ok: each effect happened once, {by_old} in the old version and {by_new} in the new; \
         {} of {} workflows ran in both",
        shared.len(),
        orders.len()
    );
    shop.store.close().await;
    Ok(())
}
