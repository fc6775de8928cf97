mod queue {
    #[test]
    fn runs() {
        ::alkstore_contract_tests::Erased::run::<
            super::Harness,
        >(
            "queue::runs",
            |harness| { ::alkstore_contract_tests::queue::cases::runs(harness) },
        );
    }
    #[test]
    #[ignore = "the engine lacks the extension Policies"]
    fn is_ignored() {
        ::alkstore_contract_tests::Erased::run::<
            super::Harness,
        >(
            "queue::is_ignored",
            |harness| { ::alkstore_contract_tests::queue::cases::is_ignored(harness) },
        );
    }
    #[test]
    fn the_listed_extensions_match_the_harness() {
        ::alkstore_contract_tests::run::<
            super::Harness,
        >(
            "extensions",
            |harness| {
                for (extension, is_listed) in [
                    (::alkstore_contract_tests::Extension::Cron, true),
                    (::alkstore_contract_tests::Extension::Policies, false),
                ] {
                    ::std::assert!(
                        ::alkstore_contract_tests::Harness::has(harness, extension) ==
                        is_listed,
                        "`Harness::has` and the `extensions` list disagree about {:?}",
                        extension,
                    );
                }
                ::std::boxed::Box::pin(::std::future::ready(()))
            },
        );
    }
}
