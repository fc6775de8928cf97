//! The compile errors of common mistakes name the solution.

#[test]
fn common_mistakes_have_helpful_errors() {
    let cases = trybuild::TestCases::new();
    cases.compile_fail("tests/ui/*.rs");
}
