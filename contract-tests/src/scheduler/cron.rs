//! Registration of cron schedules, and their boundaries.

use alkstore::CatchUp::Latest;
use alkstore::Error;

use super::wall_clock::*;
use super::*;

/// A spec is read on the wall clock of its zone.
// Guarantees: CR1
pub(super) async fn cron_specs_have_their_boundaries_in_their_zone<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    for (spec, first, days) in [
        ("30 8 * * tue-FRI", 8 * HOUR + 1800, [1, 2, 3, 4, 8]),
        ("0 0 * * 0", 0, [6, 13, 20, 27, 34]),
        ("0 0 * * 7", 0, [6, 13, 20, 27, 34]),
        ("@weekly", 0, [6, 13, 20, 27, 34]),
        ("0 0 13 * fri", 0, [4, 11, 12, 18, 25]),
        ("0 0 5-25/10 Jan,mar *", 0, [4, 14, 24, 64, 74]),
        ("0 0 29 2 *", 0, [59, 1520, 2981, 4442, 5903]),
        ("0 17 */1 * 1-5", 17 * HOUR, [0, 1, 2, 3, 4]),
        ("0 0 */1 * sat", 0, [5, 12, 19, 26, 33]),
        ("0 22 L 1,2 ?", 22 * HOUR, [30, 59, 396, 424, 761]),
        ("0 0 15W 12/1 *", 0, [350, 714, 1079, 1444, 1810]),
        ("0 9 * dec-feb mon#1", 9 * HOUR, [0, 35, 336, 371, 399]),
        ("0 0 * * sat-mon", 0, [5, 6, 7, 12, 13]),
        ("@yearly", 0, [366, 731, 1096, 1461, 1827]),
    ] {
        let expected = days.map(|day| MONDAY - HOUR + day * DAY + first);
        assert_eq!(
            cron(&store, "s", spec, Latest).await,
            expected[0],
            "wrong first tick for {spec}"
        );
        let info = listed(&store, "s").await;
        assert_eq!(info.next_boundaries(), expected, "wrong ticks for {spec}");
        assert_eq!((&*info.spec, info.zone.as_deref()), (spec, Some(BERLIN)));
    }
}

/// The refusal of a spec or zone names its cause, and nothing is stored.
// Guarantees: CR3
pub(super) async fn invalid_cron_specs_are_refused_with_their_cause<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "q").typed();
    for (spec, zone, cause) in [
        ("@daily", "Europe/Atlantis", "time zone"),
        ("@daily", "", "time zone"),
        ("@daily", "localtime", "time zone"),
        ("@daily", "Etc/Unknown", "time zone"),
        ("@daily", "+02:00", "time zone"),
        ("0 0 0 * * *", "UTC", "five fields"),
        ("", "UTC", "five fields"),
        ("@reboot", "UTC", "five fields"),
        ("@every 5m", "UTC", "`schedule`"),
        ("0 0 30 2 *", "UTC", "never"),
        ("60 * * * *", "UTC", "its minute"),
        ("*/0 * * * *", "UTC", "its minute"),
        ("1,,2 * * * *", "UTC", "its minute"),
        ("0 24 * * *", "UTC", "its hour"),
        ("0 L * * *", "UTC", "its hour"),
        ("0 0 1-5W * *", "UTC", "its day of month"),
        ("0 0 L-31 * *", "UTC", "its day of month"),
        ("0 0 L-30 2,4 *", "UTC", "never"),
        ("0 0 * * mon#6", "UTC", "its day of week"),
        ("0 0 * * L", "UTC", "its day of week"),
        ("CRON_TZ=Asia/Tokyo 0 6 * * *", "UTC", "argument `zone`"),
        ("TZ=UTC @daily", "UTC", "argument `zone`"),
        ("0 0 * mon *", "UTC", "its month"),
        ("0 0 * * 8", "UTC", "its day of week"),
        ("0 0 * * \0", "UTC", "its day of week"),
        (&"0,".repeat(200), "UTC", "longer"),
    ] {
        let result = queue.job(&1).cron("s", spec, zone).await;
        let is_named =
            matches!(&result, Err(Error::InvalidSpec { reason, .. }) if reason.contains(cause));
        assert!(is_named, "{spec} in {zone}: {result:?}");
    }
    let reserved = queue.job(&1).cron("__alkstore_s", "@daily", "UTC");
    assert!(matches!(reserved.await, Err(Error::ReservedName { .. })));
    let interval = store.schedule("s", "0 0 * * *", "q", &1, ScheduleOpts::default());
    let error = interval.await.unwrap_err().to_string();
    assert!(error.contains("JobBuilder::cron"), "{error}");
    assert_eq!(store.schedules("", 9).await.unwrap(), []);
}

/// A skipped time fires at the end of the gap and a repeated one the first time. `*` follows elapsed time.
// Guarantees: CR4
pub(super) async fn cron_boundaries_follow_clock_changes<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    for (change, spec, minutes) in [
        (SPRING, "30 2 * * *", [0, 1410, 2850]),
        (SPRING, "0,30 2,3 * * *", [0, 30, 1380]),
        (SPRING, "30 * * * *", [-30, 30, 90]),
        (SPRING, "30 2-22/4 * * *", [0, 210, 450]),
        (AUTUMN, "*/30 0-23 * * *", [-30, 0, 30]),
        (AUTUMN, "30 2-22/4 * * *", [-30, 270, 510]),
        (AUTUMN, "30 2 * * *", [-30, 1470, 2910]),
        (AUTUMN, "30 * * * *", [-30, 30, 90]),
        (AUTUMN, "30 */2 * * *", [-30, 30, 150]),
    ] {
        set_clock(h, &store, change - HOUR).await;
        cron(&store, "s", spec, Latest).await;
        let next = listed(&store, "s").await.next_boundaries();
        assert_eq!(
            next[..3],
            minutes.map(|n| change + n * 60),
            "wrong ticks around the clock change for {spec}"
        );
        // The next row's timing would keep a tick that has become due.
        assert!(store.unschedule("s").await.unwrap());
    }
}

/// A paused schedule keeps an overdue tick only if it is registered with the same spec and zone.
// Guarantees: CR8
pub(super) async fn the_same_cron_spec_and_zone_keep_the_boundary<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let first = cron(&store, "s", "@daily", Latest).await;
    store.pause_schedule("s").await.unwrap();
    h.advance(2 * DAY);
    let other = queue(&store, "other").typed();
    for (zone, expected) in [
        (BERLIN, first),
        ("europe/berlin", first),
        ("UTC", MONDAY + 3 * DAY),
    ] {
        let again = other.job(&2).cron("s", "@daily", zone);
        assert_eq!(
            again.await.unwrap().next_at,
            expected,
            "wrong tick after registering again in {zone}"
        );
        let info = listed(&store, "s").await;
        assert_eq!((info.next_at, &*info.queue), (expected, "other"));
    }
}

/// A name has one schedule, of the kind that was registered last.
// Guarantees: CR10
pub(super) async fn both_kinds_of_schedules_share_their_names<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let other = h.open().await;
    tokio::join!(
        cron(&store, "s", "@daily", Latest),
        cron(&other, "s", "@daily", Latest),
        schedule(&other, "s", "@every 1h")
    );
    assert_eq!(store.stats().await.unwrap().schedules.len(), 1);
    for _ in 0..2 {
        schedule(&store, "s", "@every 1h").await;
        h.advance(HOUR);
        let jobs = fire_now(h, &store, "s").await;
        assert_eq!((jobs.len(), jobs[0].boundary()), (1, None));
        assert_eq!(listed(&store, "s").await.zone, None);
        let next = cron(&store, "s", "@hourly", Latest).await;
        h.advance(HOUR);
        assert_eq!(boundaries(&fire_now(h, &store, "s").await), [next]);
    }
    assert!(store.unschedule("s").await.unwrap());
    h.advance(DAY);
    assert_eq!(fire_now(h, &store, "s").await, []);
    assert_eq!(store.schedules("", 9).await.unwrap(), []);
}

// Guarantees: CR17
pub(super) async fn a_spec_with_seconds_is_stored_without_them_or_refused<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "q").typed();
    let error = queue
        .job(&1)
        .cron("s", "0 30 3 * * *", BERLIN)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("`cron_with_seconds`"), "{error}");
    for (spec, cause) in [
        ("*/10 * * * * *", "its second"),
        ("30 0 3 * * *", "its second"),
        ("0 0 3 * * * 2030", "its year"),
        ("0 0 3 * * 1", "names"),
        ("0 0 3 * * */2", "names"),
        ("0 0 3 ? * 2#1", "names"),
        ("0 0 3 1-7 * mon", "both"),
        ("0 12 * * ? *", "AWS"),
        ("15 10 ? * MON *", "AWS"),
        ("0 3 * * *", "six fields"),
        ("0 0 3 * * * * *", "six fields"),
        ("", "six fields"),
        ("0 60 3 * * *", "its minute"),
        ("TZ=UTC 0 0 3 * * *", "argument `zone`"),
    ] {
        let result = queue.job(&1).cron_with_seconds("s", spec, BERLIN).await;
        let is_named =
            matches!(&result, Err(Error::InvalidSpec { reason, .. }) if reason.contains(cause));
        assert!(is_named, "{spec}: {result:?}");
    }
    assert_eq!(store.schedules("", 9).await.unwrap(), []);

    for (spec, stored) in [
        ("0 30 3 * * *", "30 3 * * *"),
        (" 00\t*/5 9-17 ? * Mon-Fri *", "*/5 9-17 ? * Mon-Fri"),
        ("0 0 0 L * ?", "0 0 L * ?"),
        ("0 0 9 ? * MON#1", "0 9 ? * MON#1"),
        ("@weekly", "@weekly"),
    ] {
        let schedule = queue
            .job(&1)
            .cron_with_seconds("s", spec, BERLIN)
            .await
            .unwrap();
        assert_eq!(schedule.next_at, cron(&store, "five", stored, Latest).await);
        assert_eq!(listed(&store, "s").await.spec, stored);
    }
}

/// AWS and Quartz count from Sunday as 1. Without their year or second, these lines are valid here,
/// but fire a day late, or in every year.
// Guarantees: CR17
pub(super) async fn advice_on_another_dialects_spec_keeps_its_times<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "q").typed();
    for (spec, advice) in [
        ("0 18 ? * 2-6 *", "names"),
        ("0 18 ? * 6L *", "names"),
        ("0 18 ? * 3#2 *", "names"),
        ("0 18 ? * MON/2 *", "names"),
        ("0 18 ? * L *", "names"),
        ("0 18 ? * 2-6 2030", "names"),
        ("0 18 ? * MON-FRI 2030", "`run_at`"),
        ("0 18 ? * MON-FRI *", "drop the year"),
        ("0 18 ? * TUE#2 *", "drop the year"),
        ("0 18 1 * ? *", "drop the year"),
    ] {
        for result in [
            queue.job(&1).cron_with_seconds("s", spec, "UTC").await,
            queue.job(&1).cron("s", spec, "UTC").await,
        ] {
            let error = result.unwrap_err().to_string();
            let drops_year = error.contains("drop the year");
            assert!(error.contains(advice), "{error}");
            assert_eq!(drops_year, advice == "drop the year", "{error}");
        }
    }
    for quartz in ["0 0 18 ? * 2-6", "0 0 18 ? * 2-6 *", "0 18 ? * 2-6"] {
        let result = queue.job(&1).cron_with_seconds("s", quartz, "UTC").await;
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains("names") && !error.contains("`cron`"),
            "{error}"
        );
    }
    assert_eq!(store.schedules("", 9).await.unwrap(), []);
}

/// Debian's cron, AWS or Quartz would fire these lines on other days. Earlier releases have stored them.
// Guarantees: CR19
pub(super) async fn a_spec_with_two_meanings_is_refused_but_fires_if_stored<H: Harness>(h: &H) {
    use alkstore::engine::{Schedules as _, Scope};

    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "s").typed();
    for (spec, advice, clear) in [
        ("0 12 1-7 * */7", "`sun#1`", "0 12 1-7 * sun"),
        ("0 12 */2 * mon", "`1-31/2`", "0 12 1-31/2 * mon"),
        ("0 12 ? * 1-5", "names", "0 12 ? * mon-fri"),
        ("0 12 ? * 1#1", "names", "0 12 * * 1#1"),
    ] {
        let result = queue.job(&1).cron("s", spec, BERLIN).await;
        let is_named =
            matches!(&result, Err(Error::InvalidSpec { reason, .. }) if reason.contains(advice));
        assert!(is_named, "{spec}: {result:?}");

        let tick = cron(&store, "s", clear, Latest).await;
        let mut stored = listed(&store, "s").await;
        stored.spec = spec.to_owned();
        let mut tx = store.begin_tx().await.unwrap();
        let scope = Scope::InTx(tx.connection());
        let engine = store.engine();
        engine.put_schedule(scope, &stored, true).await.unwrap();
        tx.commit().await.unwrap();
        set_clock(h, &store, tick).await;
        assert_eq!(boundaries(&fire_now(h, &store, "s").await), [tick]);
        let next_at = cron(&store, "clear", clear, Latest).await;
        assert_eq!(listed(&store, "s").await.next_at, next_at, "{spec}");
    }
}
