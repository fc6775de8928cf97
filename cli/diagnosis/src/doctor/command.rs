//! The CLI command that goes with a finding.

/// A consumer or schedule that is less than a week behind is more likely in an outage than unused.
const UNUSED_AFTER_S: i64 = 7 * 86_400;

/// The unquoted parts of a command. It never includes `--yes`, because most advice has a condition.
#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    pub arguments: Vec<String>,
    pub flag: Option<&'static str>,
    /// The flag's value.
    pub value: Option<String>,
}

impl Command {
    pub(super) fn new(name: &'static str, arguments: &[&str]) -> Self {
        Self {
            name,
            arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
            flag: None,
            value: None,
        }
    }

    pub(super) fn flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }

    pub(super) fn delete_if_unused(self, name: &str, stalled_s: i64) -> Self {
        if stalled_s < UNUSED_AFTER_S {
            return self;
        }
        self.option("--delete", name)
    }

    pub(super) fn option(mut self, flag: &'static str, value: &str) -> Self {
        self.value = Some(value.to_owned());
        self.flag(flag)
    }
}
