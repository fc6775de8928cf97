//! Tests of the generated code, and of the compile errors for invalid input.
#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    unreachable_pub,
    reason = "the engine and its trait are mocks"
)]
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

#[path = "support/boxed.rs"]
mod boxed;

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use alkstore_contract_tests::{Harness, contract};
use alkstore_macros::facade;
use boxed::{Backend, BoxedEngine, Error, Result, Scope};
use futures::FutureExt;

#[test]
fn invalid_input_is_a_compile_error_that_explains_itself() {
    let cases = trybuild::TestCases::new();
    cases.compile_fail("tests/ui/*.rs");
}

/// A harness that is found only if the macro resolves its path at the call site: generated modules
/// could have items of the same name.
struct Suite<T>(PhantomData<T>);

impl<T: Send + Sync> Harness for Suite<T> {}

contract! { mock: self::Suite<u8> }

contract! { sampled: crate::Suite<u64>, static_dispatch: sample }

contract! {
    skipping: crate::Suite<u16>,
    skip: {
        queue::a_job_is_done_once = "an example of a skipped case",
    },
}

contract! {
    without_static_dispatch: crate::Suite<u32>,
    only: boxed,
    skip: { queue::a_job_is_done_once = "an example of a skipped case" },
}

pub struct NewJob<'a>(&'a str);

#[facade]
pub trait Queues: Backend {
    fn insert_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[NewJob<'_>],
    ) -> impl Future<Output = Result<Vec<usize>>> + Send;

    fn rename_queue(&self, from: &str, to: &str) -> impl Future<Output = String> + Send;

    fn stop_claims(&self) -> impl Future<Output = ()> + Send;

    fn name_limit(&self, kind: &str) -> Option<usize>;

    fn insert_job(
        &self,
        scope: Scope<'_, Self::Conn>,
        job: NewJob<'_>,
    ) -> impl Future<Output = Result<Vec<usize>>> + Send {
        async move { self.insert_jobs(scope, &[job]).await }
    }

    fn job_limit(&self) -> u64 {
        1000
    }
}

#[derive(Clone)]
struct Mock;

impl Backend for Mock {
    type Conn = Vec<String>;

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut Vec<String>> {
        connection.downcast_mut()
    }
}

impl Queues for Mock {
    async fn insert_jobs(
        &self,
        scope: Scope<'_, Vec<String>>,
        jobs: &[NewJob<'_>],
    ) -> Result<Vec<usize>> {
        if let Scope::InTx(connection) = scope {
            connection.extend(jobs.iter().map(|job| job.0.to_owned()));
        }
        Ok(jobs.iter().map(|job| job.0.len()).collect())
    }

    async fn rename_queue(&self, from: &str, to: &str) -> String {
        format!("{from} -> {to}")
    }

    async fn stop_claims(&self) {}

    fn job_limit(&self) -> u64 {
        7
    }

    fn name_limit(&self, kind: &str) -> Option<usize> {
        kind.len().checked_sub(3)
    }
}

fn boxed(engine: impl Queues) -> BoxedEngine {
    BoxedEngine(Arc::new(engine))
}

/// Inserts jobs through the trait alone, with a future that must be `Send`.
fn insert<E: Queues>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    jobs: &[NewJob<'_>],
) -> Result<Vec<usize>> {
    fn send<F: Future + Send>(future: F) -> F {
        future
    }
    send(async { engine.insert_jobs(scope, jobs).await })
        .now_or_never()
        .unwrap()
}

#[test]
fn a_boxed_engine_returns_the_results_of_its_engine() {
    for engine in [boxed(Mock), boxed(boxed(Mock))] {
        assert_eq!(
            insert(&engine, Scope::AutoCommit, &[NewJob("mail")]),
            Ok(vec![4])
        );
        let renamed = engine.rename_queue("a", "b").now_or_never();
        assert_eq!(renamed.unwrap(), "a -> b");
        assert_eq!(engine.stop_claims().now_or_never(), Some(()));
        assert_eq!(engine.name_limit("queue"), Some(2));
    }
}

#[test]
fn a_boxed_engine_uses_the_callers_connection() {
    let mut connection = Vec::<String>::new();
    let jobs = [NewJob("a"), NewJob("b")];
    assert_eq!(
        insert(&boxed(Mock), Scope::InTx(&mut connection), &jobs),
        Ok(vec![1, 1])
    );
    assert_eq!(connection, ["a", "b"]);
}

#[test]
fn a_connection_of_another_driver_is_an_error() {
    let mut connection = 5_u8;
    assert_eq!(
        insert(&boxed(Mock), Scope::InTx(&mut connection), &[NewJob("a")]),
        Err(Error("foreign connection"))
    );
}

#[test]
fn a_boxed_engine_uses_a_default_body_only_if_its_engine_does() {
    let engine = boxed(Mock);
    let inserted = engine.insert_job(Scope::AutoCommit, NewJob("mail"));
    assert_eq!(inserted.now_or_never(), Some(Ok(vec![4])));
    assert_eq!(engine.job_limit(), 7);
}
