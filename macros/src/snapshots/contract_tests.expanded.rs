mod queue {
    #[test]
    #[ignore = "not selected by ALKSTORE_CASES"]
    fn a_claim_goes_to_one_worker() {
        ::std::panic!(
            "build without ALKSTORE_CASES to run it on {}", ::std::any::type_name:: <
            super::Harness > ()
        );
    }
    #[test]
    #[ignore = "not selected by ALKSTORE_CASES"]
    fn a_job_is_done_once() {
        ::std::panic!(
            "build without ALKSTORE_CASES to run it on {}", ::std::any::type_name:: <
            super::Harness > ()
        );
    }
}
