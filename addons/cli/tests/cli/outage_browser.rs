//! An operator who has only the dashboard sees an outage and repairs its damage.

use alkstore::{BoxedStore, HOUR, MINUTE, Result};
use alkstore_cli::serve::{PageOpts, router};
use tokio::net::TcpListener;

use crate::browser::launch;
use crate::outage_shop::Shop;

/// Serves the dashboard in this process, so that it uses the test clock. Returns its address.
pub(crate) async fn serve(store: &BoxedStore, opts: PageOpts) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let site = router(store.clone(), opts.behind_own_login().allow_changes(true));
    tokio::spawn(async move { axum::serve(listener, site).await });
    format!("http://{address}")
}

#[tokio::test]
async fn an_outage_of_500_checkouts_is_seen_and_repaired_by_clicks() -> Result<()> {
    let Some((_driver, browser)) = launch().await else {
        return Ok(());
    };
    // These pages refresh by themselves, which could replace a link just before a click.
    let follow = async |xpath: &str| browser.open(&browser.link(xpath).await).await;
    let shop = Shop::open().await?;
    shop.order(0..200).await?;
    shop.clock.advance(MINUTE);
    let address = serve(&shop.store, PageOpts::default()).await;
    browser.open(&address).await;
    browser
        .find("//*[@aria-label='Findings']//li[contains(., 'HTTP 503 from <acquirer>')]")
        .await;
    browser
        .find("//td//a[contains(@href, 'state=retrying')][.='200 retrying']")
        .await;

    shop.clock.advance(HOUR);
    assert_eq!(shop.order(200..500).await?.dead, 200);
    // A new dashboard has no cached findings from an hour ago.
    let address = serve(&shop.store, PageOpts::default()).await;
    browser.open(&address).await;
    browser.fill("text", "order-13").await;
    browser.click("//button[text()='Find']").await;
    browser.find("//h1[.='order-13']").await;
    browser.find("//dd[.='dead']").await;

    shop.end_outage();
    browser.open(&address).await;
    follow("//*[@aria-label='Findings']//a[contains(@href, 'state=dead')]").await;
    browser
        .find("//p[contains(., 'A requeue only replays')]")
        .await;
    follow("//a[contains(@class, 'primary')][starts-with(., 'Restart from the failed step')]")
        .await;
    browser.click("//form[@id='previewed']/button").await;
    browser.final_status("Finished. Restarted 200 jobs.").await;

    follow("//nav/a[.='Retrying 300']").await;
    follow("//a[starts-with(., 'Run all now')]").await;
    browser.click("//form[@id='previewed']/button").await;
    browser
        .final_status("Finished. Ended the backoff of 300 jobs.")
        .await;
    browser.close().await;

    let drained = shop.drain().await?;
    assert_eq!((drained.done, drained.failures), (500, Vec::new()));
    shop.assert_fulfilled(0..500);
    Ok(())
}
