//! Prints the public items in a rustdoc JSON file, one per line, for `.ci/public-api`.
//!
//! `cargo-public-api` prints the same list, but takes minutes to build.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let file = std::env::args_os().nth(1).ok_or("usage: list-api FILE")?;
    let api = public_api::Builder::from_rustdoc_json(file)
        .omit_blanket_impls(true)
        .include_function_parameter_names(false)
        .build()?;
    print!("{api}");
    Ok(())
}
