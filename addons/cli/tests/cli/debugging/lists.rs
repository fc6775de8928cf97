//! A queue's lists agree with their filters and counts.

use alkstore::{HOUR, QueueOpts, Result, SECOND};
use rstest::rstest;
use serde_json::value::RawValue;

use super::operator::{Operator, assert_has};
use crate::site::values;
use crate::support::Target;

#[rstest]
#[tokio::test]
async fn the_newest_dead_jobs_come_first(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    operator.kill(1300, "last week's error").await?;
    operator.kill(60, "today's error").await?;
    let first = operator.open_page("queue?name=mail&state=dead").await;
    assert_has(
        &first,
        &["today's error</bdi></a></th><td class=\"number\">60+"],
    );
    let ids = |page: &str| values(page, "aria-label=\"Select job ");
    let next = &values(&first, "&amp;after=")[0];
    let second = operator
        .open_page(&format!("queue?name=mail&state=dead&after={next}"))
        .await;
    let listed = [ids(&first), ids(&second)].concat();
    let listed = Vec::from_iter(listed.iter().map(|id| id.parse::<i64>().expect("an id")));
    assert!(
        listed.len() == 100 && listed.is_sorted_by(|a, b| a > b),
        "{listed:?}"
    );
    assert!(
        !first.contains(">last week's error</bdi></span>"),
        "{first}"
    );
    Ok(())
}

#[rstest]
#[tokio::test]
async fn expired_jobs_are_counted_as_they_are_listed(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
) -> Result<()> {
    let operator = Operator::open(&target).await?;
    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    mail.each(&[0; 7]).expires(SECOND).send().await?;
    operator.service.clock.advance(HOUR);
    let page = operator.open_page("queue?name=mail").await;
    assert_has(
        &page,
        &[
            "All<span class=\"count\"> 7<",
            "Expired<span class=\"count\"> 7<",
        ],
    );
    assert_eq!(page.matches("badge expired").count(), 7);
    assert_has(
        &operator.open_page("queue?name=mail&state=ready").await,
        &["No ready jobs"],
    );
    Ok(())
}

#[tokio::test]
async fn a_search_finds_text_as_it_is_shown_or_meant() -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    let payload = RawValue::from_string(r#"{"customer":"acme","name":"Jos\u00e9"}"#.to_owned());
    mail.job(&payload.expect("JSON")).send().await?;
    for search in ["%22customer%22:+%22acme%22", "jos%C3%A9", "Jos%5Cu00e9"] {
        let page = operator
            .open_page(&format!("queue?name=mail&search={search}"))
            .await;
        assert_has(&page, &["Found the text in 1 of"]);
    }
    Ok(())
}

#[tokio::test]
async fn a_number_may_be_a_group_beyond_the_sample() -> Result<()> {
    let target = Target::sqlite();
    let operator = Operator::open(&target).await?;
    let mail = operator.store.queue("mail", QueueOpts::default())?.typed();
    mail.each(&[0; 2000]).group("early").send().await?;
    mail.job(&0).group("42").send().await?;
    assert_has(
        &operator.open_page("find?text=42").await,
        &["job?id=42", "group=42"],
    );
    Ok(())
}
