type SqliteUnderTest = SqliteHarness;
const _: ::std::option::Option<&str> = ::std::option_env!("ALKSTORE_CASES");
mod sqlite {
    mod static_dispatch {
        type Harness = super::super::SqliteUnderTest;
        ::alkstore_contract_tests::__alkstore_name_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_payload_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_store_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_tx_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_notify_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_stream_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_queue_cases! {
            static_dispatch { queue::a_job_is_done_once = "the reason" }
        }
        ::alkstore_contract_tests::__alkstore_batch_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_outbox_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_lock_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_scheduler_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_worker_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_operate_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_transfer_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_policy_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_fan_in_cases! {
            static_dispatch {}
        }
        ::alkstore_contract_tests::__alkstore_steps_cases! {
            static_dispatch {}
        }
    }
    mod boxed {
        type Harness = super::super::SqliteUnderTest;
        ::alkstore_contract_tests::__alkstore_name_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_payload_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_store_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_tx_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_notify_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_stream_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_queue_cases! {
            boxed { queue::a_job_is_done_once = "the reason" }
        }
        ::alkstore_contract_tests::__alkstore_batch_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_outbox_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_lock_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_scheduler_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_worker_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_operate_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_transfer_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_policy_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_fan_in_cases! {
            boxed {}
        }
        ::alkstore_contract_tests::__alkstore_steps_cases! {
            boxed {}
        }
    }
}
