//! Requeuing several dead jobs that have the same unique key.

use alkstore::{DAY, HOUR, OnConflict, Result};
use rstest::rstest;
use serde_json::json;

use super::output::{assert_omits, assert_says, assert_skips, next_request, press};
use super::service::{Jobs, Service, TOOLS, one_attempt};
use crate::support::{Target, check};

const KEY_IS_TAKEN: &str = "another job has the same unique key";
const REQUEUE: &str = "/repair?queue=prices&action=requeue&accept_risks=true";

/// Lets versions 1 to 3 of a price die in an outage, which then ends.
async fn dead_versions(service: &Service, prices: &Jobs) -> Result<Vec<i64>> {
    service.provider.set_available(false);
    let mut ids = Vec::new();
    for version in 1..=3 {
        let job = prices.job(&version).unique("sku-7", OnConflict::RunAgain);
        ids.push(job.send().await?.id);
        assert_eq!(service.sender(prices).drain_now().await?.dead, 1);
    }
    service.provider.set_available(true);
    Ok(ids)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn repeating_a_requeue_as_advised_delivers_the_versions_in_order(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let prices = service.queue("prices", one_attempt())?;
    let worker = service.sender(&prices);
    let ids = dead_versions(&service, &prices).await?;
    for tool in TOOLS {
        let refused = service.requeue_all(tool, "prices").await;
        assert_skips(
            &refused,
            &ids[..2],
            "another job may have had its unique key since",
        );
        assert_eq!(service.effects(&worker).await?, [""; 0], "{tool:?}");
    }
    assert_says(
        &service.cli("requeue prices --all").await,
        "add --accept-risks",
    );
    let requeue = || {
        check(
            &service.target,
            "requeue prices --all --accept-risks --yes",
            0,
            "",
        )
    };
    for version in 1..=2 {
        let report = requeue();
        assert_skips(&report, &ids[version..], KEY_IS_TAKEN);
        assert_says(&report, "run this again");
        assert_eq!(service.effects(&worker).await?, [format!("send {version}")]);
    }
    assert_omits(&requeue(), "skipped:");
    assert_eq!(service.effects(&worker).await?, ["send 3"]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn taken_keys_are_reported_in_previews_on_stderr_and_in_json(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    let prices = service.queue("prices", one_attempt())?;
    let worker = service.sender(&prices);
    let ids = dead_versions(&service, &prices).await?;
    let assert_previews_skip = async |ids: &[i64]| {
        assert_skips(
            &service.cli("requeue prices --all --accept-risks").await,
            ids,
            KEY_IS_TAKEN,
        );
        assert_skips(&service.hidden_page(REQUEUE).await, ids, KEY_IS_TAKEN);
    };
    // The key is free now, but version 1 will take it.
    assert_previews_skip(&ids[1..]).await;

    let requeue = "requeue prices --all --accept-risks --yes";
    let [stdout, stderr] = service.stdout_and_stderr(requeue);
    assert_eq!(stdout.trim(), "requeued 1 job");
    assert_skips(&stderr, &ids[1..], KEY_IS_TAKEN);
    assert_previews_skip(&ids[1..]).await;
    assert_eq!(service.effects(&worker).await?, ["send 1"]);

    let expected = json!({
        "requeued": 1,
        "skipped": { KEY_IS_TAKEN: 1 },
        "skipped_ids": { KEY_IS_TAKEN: [ids[2]] },
    });
    assert_eq!(service.json(requeue).await, expected);
    assert_eq!(service.effects(&worker).await?, ["send 2"]);
    assert_eq!(service.json(requeue).await, json!({ "requeued": 1 }));
    Ok(())
}

#[tokio::test]
async fn a_key_that_is_freed_between_two_requests_stays_skipped() -> Result<()> {
    const PRODUCTS: u32 = 20;
    let service = Service::open(Target::sqlite()).await?;
    let prices = service.queue("prices", one_attempt())?;
    let worker = service
        .worker()
        .handle(prices.slots(32), async |job, version| {
            job.state
                .call(job.job().unique_key.as_deref().unwrap_or("other"), version)
        });
    let keys = Vec::from_iter((0..PRODUCTS).map(|product| format!("sku-{product:02}")));
    for version in 1..=3 {
        if version == 3 {
            // One request handles about 1000 jobs, so these push version 3 into a later one.
            prices.each(&[0; 1050]).expires(HOUR).send().await?;
            service.clock.advance(DAY);
            prices.sweep_expired().await?;
        }
        for key in &keys {
            prices
                .job(&version)
                .unique(key, OnConflict::RunAgain)
                .send()
                .await?;
        }
        assert_eq!(worker.drain_now().await?.dead, u64::from(PRODUCTS));
    }
    service.provider.set_available(true);

    let mut delivered = Vec::new();
    let mut requests = 0;
    for _ in 1..=3 {
        let mut next = Some(REQUEUE.to_owned());
        while let Some(path) = next {
            requests += 1;
            assert!(requests < 20, "the requeue doesn't finish: {path}");
            let page = press(&service.hidden_site, &path, &[]).await;
            // The link to the next request must not reveal the skipped keys.
            assert_omits(&page, "sku-");
            delivered.extend(service.effects(&worker).await?);
            next = next_request(&page);
        }
    }
    assert!(requests > 3, "each requeue took only one request");
    for key in &keys {
        let versions = delivered
            .iter()
            .filter_map(|effect| effect.strip_prefix(key));
        assert_eq!(
            Vec::from_iter(versions.map(str::trim)),
            ["1", "2", "3"],
            "{key}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_requeue_by_id_and_its_preview_both_follow_the_given_order() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let prices = service.queue("prices", one_attempt())?;
    let ids = dead_versions(&service, &prices).await?;
    let requeue = format!("requeue prices {} {}", ids[2], ids[0]);
    for (flag, status) in [("", 0), (" --yes", 4)] {
        let report = check(&service.target, &format!("{requeue}{flag}"), status, "");
        assert_skips(&report, &ids[..1], KEY_IS_TAKEN);
    }
    assert_eq!(service.effects(&service.sender(&prices)).await?, ["send 3"]);
    Ok(())
}

#[tokio::test]
async fn ids_that_are_not_dead_are_reported() -> Result<()> {
    let service = Service::open(Target::sqlite()).await?;
    let prices = service.queue("prices", one_attempt())?;
    let live = prices.job(&1).send().await?;
    let skipped = format!("2 skipped: no longer dead (job {live}, job 99)");
    for command in ["requeue", "purge"] {
        for (flag, status) in [("", 0), (" --json", 0), (" --yes", 4)] {
            let line = format!("{command} prices {live} 99{flag}");
            check(&service.target, &line, status, &skipped);
        }
    }
    Ok(())
}
