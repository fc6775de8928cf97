//! Checks that c3c0658, which has no sagas, can use a database and its exports until the first saga
//! call, and no longer.

use std::collections::BTreeSet;

use alkstore::{
    BoxedStore, CancelOutcome, DAY, ExportReader, ExportWriter, QueueOpts, Result, StepKind,
};

use super::expected::parse_lines;
use super::{NOW_C3C0658, Target};

/// The kinds of export records that c3c0658 can parse. It refuses a file with any other.
const KNOWN_KINDS: &str = "last_ids event stream consumer lock schedule job key paused \
    extended_schedule extended_job continued_job policy schedule_with_rules death_notices \
    ended_member fan_in step signal cancel_request";

/// `first_call` is the kind of the first saga step. A release opens a database unless its schema
/// version is above the release's newest migration, which for c3c0658 is `saga_version - 1`.
pub(super) async fn check_first_saga_call(
    upgraded: Target,
    empty: Target,
    saga_version: i64,
    first_call: StepKind,
) -> Result<()> {
    let store = upgraded.open(NOW_C3C0658).await?;
    assert!(store.stats().await?.facts["schema_revision"] >= saga_version);
    let orders = store.queue("new orders", QueueOpts::default())?;
    let orders = orders.typed::<bool>();
    let refunds = store.queue("new refunds", QueueOpts::default())?;
    let worker = store.worker("new", refunds.typed::<i64>());
    let worker = worker.handle(orders.slots(1), async move |mut run, is_saga: bool| {
        let refunds = run.state.clone();
        if !is_saga {
            run.step("charge", async || Ok(())).await?;
        } else if first_call == StepKind::Compensation {
            run.add_compensation("refund", refunds.job(&1)).await?;
        } else {
            run.point_of_no_return("ship", async || Ok(())).await?;
        }
        run.sleep("wait", DAY).await
    });

    // These two paths look for sagas, and must not raise the version if they find none.
    let requested = orders.job(&false).send().await?;
    let deleted = orders.job(&false).send().await?;
    assert_eq!(worker.drain_now().await?.failures, []);
    let outcome = orders.workflow(requested).request_cancel().await?;
    assert_eq!(outcome, CancelOutcome::Requested);
    assert!(orders.cancel(deleted).await?);
    assert_eq!(worker.drain_now().await?.cancelled, 1);
    assert_eq!(version(&store).await?, saga_version - 1);
    assert_eq!(unknown_kinds(&export(&store).await?), [""; 0]);

    orders.job(&true).send().await?;
    assert_eq!(worker.drain_now().await?.failures, []);
    assert_eq!(version(&store).await?, saga_version);
    let file = export(&store).await?;
    let expected: &[&str] = match first_call {
        StepKind::Compensation => &["saga_job", "saga_step"],
        _ => &["saga_step"],
    };
    assert_eq!(unknown_kinds(&file), expected);
    store.close().await;

    let copy = empty.open(NOW_C3C0658).await?;
    let import = copy.import("export").await?;
    let mut reader = ExportReader::new(file.as_bytes());
    while let Some(records) = reader.next_page().expect("a whole export") {
        import.write(&records).await?;
    }
    import.finish().await?;
    assert_eq!(version(&copy).await?, saga_version);
    copy.close().await;
    Ok(())
}

async fn version(store: &BoxedStore) -> Result<i64> {
    Ok(store.stats().await?.facts["schema_version"])
}

async fn export(store: &BoxedStore) -> Result<String> {
    let (mut export, mut file) = (store.export(), Vec::new());
    let mut writer = ExportWriter::new(&mut file);
    while let Some(page) = export.next().await? {
        writer.write(&page).expect("the page is written");
    }
    writer.finish().expect("the export is written");
    Ok(String::from_utf8(file).expect("UTF-8"))
}

/// Returns the file's record kinds that c3c0658 refuses, sorted.
fn unknown_kinds(file: &str) -> Vec<String> {
    let records = parse_lines(file);
    let kinds = records
        .iter()
        .map(|record| record["record"].as_str().expect("a kind"));
    let unknown = kinds.filter(|kind| !KNOWN_KINDS.split(' ').any(|known| known == *kind));
    Vec::from_iter(BTreeSet::from_iter(unknown.map(str::to_owned)))
}
