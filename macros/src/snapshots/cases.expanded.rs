#[doc(hidden)]
pub const CASES: &[&str] = &[
    "queue::a_claim_goes_to_one_worker",
    "queue::a_job_is_done_once",
];
#[doc(hidden)]
pub mod cases {
    pub fn a_claim_goes_to_one_worker<H: crate::Harness>(
        harness: &H,
    ) -> ::std::pin::Pin<
        ::std::boxed::Box<
            dyn ::std::future::Future<Output = ()> + ::std::marker::Send + '_,
        >,
    > {
        ::std::boxed::Box::pin(super::a_claim_goes_to_one_worker(harness))
    }
    pub fn a_job_is_done_once<H: crate::Harness>(
        harness: &H,
    ) -> ::std::pin::Pin<
        ::std::boxed::Box<
            dyn ::std::future::Future<Output = ()> + ::std::marker::Send + '_,
        >,
    > {
        ::std::boxed::Box::pin(super::a_job_is_done_once(harness))
    }
}
#[doc(hidden)]
pub fn table<H: crate::Harness>() -> ::std::vec::Vec<(&'static str, crate::CaseFn<H>)> {
    let cases: [crate::CaseFn<H>; CASES.len()] = [
        cases::a_claim_goes_to_one_worker,
        cases::a_job_is_done_once,
    ];
    ::std::iter::zip(CASES.iter().copied(), cases).collect()
}
#[doc(hidden)]
pub fn __cover<H: crate::Harness>() -> ::std::vec::Vec<
    (&'static str, crate::CaseFn<H>),
> {
    let cases: &[(&str, crate::CaseFn<H>)] = &[
        ("queue::a_claim_goes_to_one_worker", cases::a_claim_goes_to_one_worker),
    ];
    cases.to_vec()
}
#[doc(hidden)]
#[macro_export]
macro_rules! __alkstore_queue_cases {
    ($($variant:tt)*) => {
        $crate::__contract_tests! { [queue : #[cover] a_claim_goes_to_one_worker,
        a_job_is_done_once] $($variant)* }
    };
}
