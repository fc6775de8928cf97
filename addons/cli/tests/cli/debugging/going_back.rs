//! Back, reloading and refreshing, in a browser.

use alkstore::{JobState, Result};
use alkstore_cli::serve::PageOpts;
use serde_json::json;

use super::operator::Operator;
use crate::browser::{Browser, launch};
use crate::outage_browser::serve;
use crate::support::Target;

async fn back(browser: &Browser) {
    browser.post("/back", &json!({})).await;
}

#[tokio::test]
async fn a_page_that_is_revisited_shows_what_its_buttons_do() -> Result<()> {
    let Some((_driver, browser)) = launch().await else {
        return Ok(());
    };
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    operator.kill(2, "bounced").await?;
    operator.kill(3, "declined").await?;
    let address = serve(&operator.store, PageOpts::default()).await;

    browser
        .open(&format!("{address}/repair?queue=mail&action=purge"))
        .await;
    browser.fill("error", "bounced").await;
    browser.click("//button[.='Preview']").await;
    browser.status("2 jobs").await;
    back(&browser).await;
    browser.status("5 jobs").await;
    let state = "await new Promise((done) => setTimeout(done, 300));
        return [document.querySelector('[name=error]').value, document.querySelector('#previewed button').innerText]";
    assert_eq!(browser.eval(state).await, json!(["", "Delete 5 jobs"]));

    browser
        .open(&format!("{address}/queue?name=mail&state=dead"))
        .await;
    browser.click("//input[@aria-label='Select job 3']").await;
    browser.click("//button[.='Delete…']").await;
    browser.confirm("Delete 1 job").await;
    browser.status("Deleted 1 job").await;
    browser.post("/refresh", &json!({})).await;
    assert_eq!(
        browser
            .eval("return document.body.innerText.includes('Deleted')")
            .await,
        false
    );
    back(&browser).await;
    back(&browser).await;
    browser.find("//*[@id='selection']").await;
    let ticked = "await new Promise((done) => setTimeout(done, 300)); return document.querySelectorAll('[name=job]:checked').length";
    assert_eq!(browser.eval(ticked).await, 0);
    assert_eq!(operator.count(JobState::Dead).await?, 4);

    browser.click("//input[@aria-label='Select job 1']").await;
    browser.find("//*[@id='held'][not(@hidden)]").await;
    browser.click("//input[@aria-label='Select job 1']").await;
    operator.kill(1, "later").await?;
    browser.find("//input[@aria-label='Select job 6']").await;
    assert_eq!(
        browser
            .eval("return document.activeElement.ariaLabel")
            .await,
        "Select job 1"
    );

    operator.kill(5200, "many").await?;
    browser
        .open(&format!("{address}/repair?queue=mail&action=purge"))
        .await;
    browser.find("//button[.='Delete 5205 jobs']").await;
    browser
        .find("//table[@class='texts']//tr[th='bounced'][td='2']")
        .await;
    browser.confirm("Delete 5205 jobs").await;
    browser.final_status("Finished. Deleted 5205 jobs").await;
    browser.post("/refresh", &json!({})).await;
    browser.find("//p[starts-with(., 'No dead jobs')]").await;
    back(&browser).await;
    browser
        .find("//h1[not(following::*[@id='continue'])]")
        .await;
    browser.close().await;
    Ok(())
}
