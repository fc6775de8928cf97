//! The CLI command that goes with a finding.

/// The unquoted parts of a command. It never includes `--yes`, because most advice has a condition.
///
/// It never deletes a consumer, a schedule or a live job either, because late work isn't always abandoned.
#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    pub arguments: Vec<String>,
    pub flag: Option<&'static str>,
}

impl Command {
    pub(super) fn new(name: &'static str, arguments: &[&str]) -> Self {
        Self {
            name,
            arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
            flag: None,
        }
    }

    pub(super) fn flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }
}
