//! A stream's page.

use alkstore::{HOUR, Result};
use rstest::rstest;

use super::operator::{Operator, assert_has};
use crate::site::{shows, wait_for};
use crate::stuck_work::dashboards;
use crate::support::Target;

#[rstest]
#[tokio::test]
async fn a_stuck_consumer_links_to_its_whole_event(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    let orders = operator.store.stream("or&ders")?.typed();
    for number in 1..=60 {
        let payload = format!("{} <b>end of {number}", "long ".repeat(100));
        orders.event(&payload).key("<i>ada").send().await?;
    }
    orders.save_offset("billing", 3).await?;
    operator.service.clock.advance(HOUR);

    let link = "stream?name=or%26ders&amp;from=4";
    assert_has(&operator.open_page("streams").await, &[link, ">stuck<"]);
    let [shown, hidden] = dashboards(&operator.store);
    wait_for(&shown, "/", link).await;
    let path = link.replace("&amp;", "&");
    let page = operator.open_page(&path).await;
    assert_has(
        &page,
        &[
            "&lt;b&gt;end of 4&quot;",
            "&lt;i&gt;ada",
            "billing",
            "from=29",
        ],
    );
    assert!(!page.contains("end of 3&quot;"));
    assert_has(
        &operator.open_page("stream?name=or%26ders").await,
        &["end of 60"],
    );
    let page = shows(&hidden, &format!("/{path}"), &["Event 4"]).await;
    assert!(!page.contains("end of") && !page.contains("ada"), "{page}");
    Ok(())
}
