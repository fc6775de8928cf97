//! The CLI's released commands, flags and exit statuses, which users' scripts depend on.

use alkstore::Result;

use crate::sample::{Export, Sample};

#[test]
fn jobs_streams_and_transfers() {
    Sample::empty(Export::Basics).run(&[
        ("migrate --json", 0, "\"up_to_date\""),
        ("migrate --dry-run --json", 0, "\"up_to_date\""),
        ("migrate --print --url postgres:// --schema shop", 0, "shop"),
        ("import --name old", 0, "18"),
        ("stats --json", 0, "\"queues\""),
        ("queues", 0, "outbox:hooks"),
        ("jobs mäil --limit 1 --json", 0, "\"pending\""),
        ("jobs mäil --processing --json", 0, "\"processing\""),
        ("jobs mäil --dead", 0, "boom"),
        ("job 5", 0, "urgent"),
        ("job 99", 4, ""),
        ("job", 2, ""),
        ("doctor", 3, "mäil"),
        ("tail orders -n 2", 0, "even"),
        ("tail orders --last 2", 0, "even"),
        ("tail orders --after 7", 0, "even"),
        ("consumers orders", 0, "billing"),
        ("schedules", 0, "@every 1d"),
        ("locks", 0, "night"),
        ("pause mäil", 0, ""),
        ("export", 0, "\"paused\""),
        ("resume mäil", 0, ""),
        ("requeue mäil --error boom --limit 1", 0, "boom"),
        ("purge mäil --error boom --limit 1", 0, "boom"),
        ("requeue mäil 1 --yes", 0, "1"),
        ("purge mäil --all --yes", 0, ""),
        ("cancel mäil 2 3 --yes", 0, "2"),
        // The input is the export, and not the word that `--follow` waits for.
        ("copy --follow app.db copy.db", 1, ""),
        ("copy app.db copy.db", 0, ""),
        ("--url copy.db job 5", 0, "urgent"),
        // These calls are only parsed: an unknown flag before `--help` has the status 2.
        ("stats --watch --help", 0, ""),
        ("tail orders -f --help", 0, ""),
        ("tail orders --follow --help", 0, ""),
        ("serve --listen 127.0.0.1:0 --token t --help", 0, ""),
        ("serve --allow-changes --help", 0, "ALKSTORE_TOKEN"),
        ("serve --no-such-flag --help", 2, ""),
        ("jobs --help", 0, "--after"),
        ("--help", 0, "ALKSTORE_SCHEMA"),
    ]);
}

#[test]
fn producers_policies_and_schedules() {
    Sample::empty(Export::Policies).run(&[
        ("import --max-line-bytes 10", 1, ""),
        ("import --max-line-bytes 1000", 0, "31"),
        ("export", 0, "\"end_after\""),
        ("jobs sync --waiting --json", 0, "\"waiting\""),
        ("jobs exports --done --json", 0, "\"done\""),
        ("job 7", 0, "report.csv"),
        ("doctor", 3, "held"),
        (
            "enqueue new -1 --delay 60 --priority -2 --json",
            0,
            "\"ids\"",
        ),
        ("enqueue new 2 --max-attempts 7 --group ann", 0, ""),
        ("jobs new --waiting --json", 0, "\"ann\""),
        ("enqueue outbox:hooks", 0, "32"),
        ("enqueue new -", 0, "32"),
        ("enqueue new text", 1, ""),
        ("publish orders 10 --key ann --json", 0, "\"offsets\""),
        ("tail orders -n 1", 0, "ann"),
        ("publish lines", 0, "32"),
        ("publish lines -", 0, "32"),
        ("policy sync --json", 0, "\"hold_on_dead\": true"),
        ("policy new --limit 17 --rate 5/s --burst 2", 0, "17"),
        ("policy new --rate 100/15m --json", 0, "900000"),
        ("policy new --group-limit 19 --hold-on-dead", 0, "19"),
        ("policy new --keep-done 1d --json", 0, "86400"),
        ("policy new --remove limit,rate,burst,hold-on-dead", 0, "19"),
        ("policy new --remove group-limit,keep-done", 0, "no policy"),
        ("policy exports --remove all", 0, "no policy"),
        ("cancel sync 9 --yes", 0, "1"),
        ("rewind orders billing 3", 0, ""),
        ("consumers --json", 0, "\"offset\": 5"),
        ("rewind orders billing 3 --yes", 0, ""),
        ("consumers --json", 0, "\"offset\": 3"),
        ("rewind orders nobody 0 --yes", 4, ""),
        ("schedule report --json", 0, "\"next_boundaries\""),
        ("schedule report resume", 0, "Europe/Berlin"),
        ("schedule tick pause --json", 0, "\"is_paused\": true"),
        ("schedule report run --json", 0, "\"ids\""),
        ("schedule nothing", 4, ""),
        // This call is only parsed: an unknown flag before `--help` has the status 2.
        ("serve --hide-data --help", 0, ""),
    ]);
}

#[test]
fn signals_fan_ins_and_death_notices() {
    Sample::empty(Export::Workflows).run(&[
        ("import", 0, "52"),
        ("job 14", 0, "chärge 7"),
        ("job 14 --json", 0, "\"steps\""),
        ("job 14 --json", 0, "\"signals\""),
        ("job 18 --json", 0, "\"member_of\": 15"),
        ("signal checkouts paid -250 --id 14", 0, ""),
        ("job 14 --json", 0, "-250"),
        ("signal index go --key page --json", 0, "\"sent\": true"),
        ("signal checkouts paid --id 99", 4, ""),
        ("signal checkouts paid", 2, ""),
        ("deaths", 0, "doomed:deaths"),
        ("deaths --json", 0, "\"queue\": \"doomed\""),
        ("deaths --delete doomed --json", 0, "\"changed\": true"),
        (
            "deaths --delete outbox:hooks --json",
            0,
            "\"changed\": false",
        ),
        ("jobs sums --waiting --json", 0, "\"fan_in\": 15"),
        ("fan-ins --json", 0, "\"members\": 3"),
        ("fan-ins --after 15 --json", 0, "[]"),
        ("fan-ins --cancel 15", 0, "sums"),
        ("fan-ins --cancel 15 --yes --json", 0, "\"cancelled\": true"),
        ("fan-ins --cancel 15 --yes", 4, ""),
        ("enqueue new 1 --delay 5m --json", 0, "\"ids\""),
        ("policy new --group-rate 3/15m --json", 0, "900000"),
        ("policy new --remove group-rate", 0, "no policy"),
    ]);
}

#[tokio::test]
async fn cancelling_and_restarting() -> Result<()> {
    let database = Sample::with_dead_workflow().await?;
    database.run(&[
        ("migrate --print --current", 0, "CREATE TABLE"),
        ("jobs preorders --cancelled --json", 0, "\"id\": 25"),
        ("jobs preorders --suspended --json", 0, "\"id\": 26"),
        ("jobs preorders --wait release --json", 0, "\"id\": 27"),
        ("jobs preorders --older-than 9000d --json", 0, "[]"),
        ("jobs preorders --suspended --dead", 2, ""),
        ("job --queue trips --key t --json", 0, "\"id\": 28"),
        ("job --key t", 2, ""),
        ("job 30 --json", 0, "\"message\": \"401\""),
        ("requeue flaky --error= --yes", 2, ""),
        (
            "policy new --resume-priority 3 --json",
            0,
            "resume_priority\": 3",
        ),
        (
            "policy sync --free-group-on-wait --json",
            0,
            "free_group_on_wait\": true",
        ),
        ("policy sync --remove free-group-on-wait", 0, "group-limit"),
        ("policy new --remove resume-priority", 0, "no policy"),
        ("request-cancel trips --key t --json", 0, "\"id\": 28"),
        ("request-cancel trips --id 28 --yes --json", 0, "requested"),
        ("request-cancel rows --id 18 --yes --json", 0, "cancelled"),
        ("request-cancel trips --id 99 --yes", 4, ""),
        ("run-now mäil 3 --json", 0, "\"changed\": true"),
        ("run-now mäil --id 3 --json", 0, "\"changed\": false"),
        ("run-now index --key page --json", 0, "\"changed\": true"),
        ("run-now carts 29", 1, ""),
        ("run-now carts 99", 4, ""),
        ("cancel tenants --all --json", 0, "\"matched\": 3"),
        ("cancel tenants --error 500 --json", 0, "\"matched\": 0"),
        ("cancel sync --state processing --json", 0, "matched\": 1"),
        ("cancel tenants --group b --yes --json", 0, "cancelled\": 1"),
        (
            "cancel tenants --all --limit 1 --yes --json",
            0,
            "cancelled\": 1",
        ),
        (
            "restart refunds --key r --from pay --json",
            0,
            "dead_job\": 31",
        ),
        ("restart refunds --id 31 --from ship", 1, ""),
        ("restart refunds --id 31 --from pay --dead-job 30", 1, ""),
        ("restart trips --id 28 --from go --yes", 4, ""),
        (
            "restart refunds --id 31 --from-number 2 --dead-job 31 --discard-signals \
             --accept-risks --yes --json",
            0,
            "\"new_id\": 32",
        ),
        ("job 31 --json", 0, "\"id\": 32"),
    ]);
    Ok(())
}

#[tokio::test]
async fn sagas_and_bulk_repairs() -> Result<()> {
    let database = Sample::with_failed_steps().await?;
    database.run(&[
        ("migrate --timeout 5s", 0, ""),
        ("job 35 --json", 0, "\"saga_state\": \"in_doubt\""),
        ("job 31 --json", 0, "\"owes\": ["),
        ("why 35 --json", 0, "\"reason\": \"dead\""),
        ("why t --queue trips --json", 0, "\"reason\": \"signal\""),
        ("why 99", 4, ""),
        ("jobs refunds --retrying --json", 0, "\"id\": 39"),
        ("jobs flaky --dead --by-error --json", 0, "\"job\": 30"),
        ("run-now refunds --retrying --json", 0, "dry_run\": true"),
        (
            "run-now refunds --retrying --error outage --yes --json",
            0,
            "\"changed\": 1",
        ),
        (
            "restart refunds --id 38 --from pay --discard-unconsumed-signals --json",
            0,
            "\"unconsumed_signals\": []",
        ),
        ("restart refunds --failed --json", 0, "dry_run\": true"),
        (
            "restart refunds --failed --error outage --yes --json",
            0,
            "\"changed\": 1",
        ),
    ]);
    Ok(())
}
