//! Today's contract cases on the frozen engine.
//!
//! Only the boxed half of `contract!` is built: it reaches the same methods of the engine.

use alkstore_contract_tests as suite;

type Harness = suite::Boxed<crate::at_1658019::harness::CountingHarness>;

macro_rules! mechanisms {
    ($($mechanism:ident: $tests:ident,)*) => {
        $(suite::$tests! { boxed {} })*

        #[test]
        fn every_mechanism_is_listed() {
            assert_eq!([$(suite::$mechanism::CASES),*].concat(), suite::cases());
        }
    };
}

mechanisms! {
    name: __alkstore_name_cases,
    payload: __alkstore_payload_cases,
    store: __alkstore_store_cases,
    tx: __alkstore_tx_cases,
    notify: __alkstore_notify_cases,
    stream: __alkstore_stream_cases,
    queue: __alkstore_queue_cases,
    batch: __alkstore_batch_cases,
    outbox: __alkstore_outbox_cases,
    lock: __alkstore_lock_cases,
    scheduler: __alkstore_scheduler_cases,
    worker: __alkstore_worker_cases,
    operate: __alkstore_operate_cases,
    transfer: __alkstore_transfer_cases,
    policy: __alkstore_policy_cases,
}
