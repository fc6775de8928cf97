//! Invalid use and the choice of errors, which the search doesn't cover.

use super::*;
use crate::times::{HOUR, MINUTE};

fn with_branches(count: usize) -> (Sequences, Vec<Option<BranchId>>) {
    let mut sequences = Sequences::default();
    let number = sequences.begin_all(None, count).unwrap();
    let branches = (0..count).map(|position| Some(BranchId(number, position)));
    (sequences, branches.collect())
}

/// Runs a plain step that fails, and ends its branch with `returned`.
fn fail(
    sequences: &mut Sequences,
    branch: Option<BranchId>,
    failure: &Failure,
    returned: Result<(), Failure>,
) {
    let name = failure.message();
    sequences.start(branch, name, Call::Step).unwrap();
    sequences.stop(branch);
    sequences.fail(branch, name, failure);
    branch.inspect(|branch| sequences.end_branch(*branch, returned));
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, reason: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.contains(reason), "{refusal}");
}

#[test]
fn a_failed_step_can_be_called_again_but_not_skipped() {
    let (in_all, branches) = with_branches(1);
    for (mut sequences, branch) in [(Sequences::default(), None), (in_all, branches[0])] {
        assert_eq!(sequences.start(branch, "a", Call::Step), Ok(true));
        assert_refused(
            sequences.start(branch, "a", Call::Step),
            "another step is running",
        );
        sequences.stop(branch);
        sequences.fail(branch, "a", &"503".into());
        assert_refused(
            sequences.start(branch, "b", Call::Step),
            r#"step "a" has failed or was dropped (503)"#,
        );
        sequences.fail(branch, "b", &"refused".into());
        assert_refused(sequences.start(branch, "b", Call::Step), "(503)");
        assert_eq!(sequences.start(branch, "a", Call::Step), Ok(false));
        sequences.finish(branch, "a");
        sequences.stop(branch);
        assert_refused(
            sequences.start(branch, "c", Call::Step),
            r#"step "b" has failed or was dropped,"#,
        );
    }
}

#[test]
fn a_refused_call_fails_all_even_if_its_branch_ignores_that() {
    use Call::*;
    for call in [
        CancellableStep,
        SqlStep,
        Sleep,
        Signal,
        Join,
        Compensation,
        Pivot,
        Step,
    ] {
        let (mut sequences, branches) = with_branches(2);
        sequences.start(branches[0], "taken", Step).unwrap();
        let reason = if call == Step {
            REPEATED_NAME
        } else {
            "a branch of `all` can't"
        };
        assert_refused(sequences.start(branches[1], "taken", call), reason);
        sequences.finish(branches[0], "taken");
        let failure = r#"step "taken" was refused or dropped in a branch of `all`"#.into();
        assert_eq!(sequences.end_all(false), AllEnding::Unfinished(failure));
        assert_refused(
            sequences.start(None, "taken", Step),
            "a call of `all` has failed",
        );
    }
}

#[test]
fn all_excludes_other_steps_and_calls_of_all() {
    let (mut sequences, branches) = with_branches(1);
    assert_refused(
        sequences.start(None, "a", Call::Step),
        "another step is running",
    );
    assert_refused(sequences.begin_all(branches[0], 1), "nested");
    assert!(matches!(sequences.end_all(false), AllEnding::Unfinished(_)));

    let mut sequences = Sequences::default();
    sequences.start(None, "a", Call::Step).unwrap();
    assert_refused(sequences.begin_all(None, 1), "another step is running");
    sequences.finish(None, "a");
    sequences.stop(None);
    assert_refused(
        sequences.start(None, "b", Call::Step),
        "a call of `all` has failed",
    );
}

#[test]
fn only_the_running_steps_of_the_current_all_hold_up_a_halt() {
    let (mut sequences, earlier) = with_branches(1);
    assert_eq!(sequences.end_all(false), AllEnding::Finished(Ok(())));
    let branch = BranchId(sequences.begin_all(None, 1).unwrap(), 0);
    sequences.start(Some(branch), "a", Call::Step).unwrap();
    assert_refused(
        sequences.start(earlier[0], "b", Call::Step),
        "another step is running",
    );
    sequences.stop(earlier[0]);
    assert_eq!(sequences.running_step(branch), Some("a"));
    assert!(sequences.has_running_branch());
    for _ in 0..2 {
        sequences.stop(Some(branch));
        assert_eq!(sequences.running_step(branch), None);
        assert!(!sequences.has_running_branch());
    }
    assert_eq!(sequences.end_all(true), AllEnding::Halted);
    assert_eq!(sequences.unfinished(), ["a"]);
}

#[test]
fn all_fails_with_the_first_permanent_error_and_the_longest_delay() {
    let failures = [
        Failure::retry_after(MINUTE, "a"),
        Failure::retry_after(HOUR, "b"),
        Failure::permanent("c"),
        Failure::permanent("d"),
    ];
    for (count, expected) in [(2, 0), (4, 2)] {
        let (mut sequences, branches) = with_branches(count + 1);
        sequences.end_branch(branches[0].unwrap(), Err(Failure::permanent("stored")));
        for (branch, failure) in branches[1..].iter().zip(&failures).rev() {
            fail(&mut sequences, *branch, failure, Ok(()));
        }
        let mut expected = failures[expected].clone();
        expected.after = HOUR;
        assert_eq!(
            sequences.end_all(false),
            AllEnding::Unfinished(expected.clone())
        );
        sequences.fail(None, "a", &"refused".into());
        let returned = sequences.failure_of_handler("reworded".into());
        assert_eq!(
            (returned.is_permanent(), returned.after),
            (expected.is_permanent(), HOUR)
        );
    }
}

#[test]
fn a_reworded_error_stays_permanent() {
    for (returned, expected) in [("context: 400", "context: 400"), ("other", "400")] {
        let (mut sequences, branches) = with_branches(1);
        fail(
            &mut sequences,
            branches[0],
            &Failure::permanent("400"),
            Err(returned.into()),
        );
        assert_eq!(
            sequences.end_all(false),
            AllEnding::Unfinished(Failure::permanent(expected))
        );
    }
}

#[test]
fn a_step_with_a_try_left_does_not_fail_all() {
    let (mut sequences, branches) = with_branches(1);
    sequences.start(branches[0], "a", Call::Step).unwrap();
    sequences.stop(branches[0]);
    let next = NextTry {
        at: 1,
        number: 1,
        name: "a".into(),
    };
    sequences.await_try(branches[0].unwrap(), next, false);
    assert!(!matches!(
        sequences.end_all(false),
        AllEnding::Unfinished(_)
    ));
}

#[test]
fn a_new_step_may_be_ahead_until_every_branch_has_caught_up() {
    let (mut sequences, branches) = with_branches(3);
    let [first, second, third] = [0, 1, 2].map(|position| branches[position].unwrap());
    for branch in [first, first, first, second] {
        sequences.catch_up(branch);
        assert_eq!(sequences.novelty_of_step(), Novelty::AheadOfSibling);
    }
    sequences.end_branch(third, Ok(()));
    assert_eq!(sequences.novelty_of_step(), Novelty::Other);
}

#[test]
fn each_call_stores_its_own_kind_of_step() {
    use Call::*;
    let kinds = [SqlStep, Sleep, Signal, Join, Compensation, Pivot].map(Call::kind);
    assert_eq!(
        format!("{kinds:?}"),
        "[Step, Sleep, Signal, Join, Compensation, Pivot]"
    );
}
