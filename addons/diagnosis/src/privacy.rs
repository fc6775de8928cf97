//! Redaction of job data for `--hide-data`.

use alkstore::Job;

const HIDDEN: &str = "(hidden)";

/// Visibility of payloads, outputs, progress, errors, keys, groups and headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Privacy {
    #[default]
    Shown,
    Hidden,
}

impl Privacy {
    pub fn hides(self) -> bool {
        self == Self::Hidden
    }

    pub fn text(self, text: &str) -> &str {
        if self.hides() { HIDDEN } else { text }
    }

    /// Redacts the job if data is hidden.
    pub fn job(self, mut job: Job) -> Job {
        if self.hides() {
            job.payload = Vec::new();
            // These hold only a workflow's id and state. Without them, we couldn't warn before a deletion
            // runs compensations, or time a continued workflow's first step.
            let is_kept = |name: &str| match name {
                "alkstore-saga" => job.saga_state().is_some(),
                "alkstore-continuation" => job.headers.get(name).is_some_and(|value| {
                    value
                        .bytes()
                        .all(|byte| byte.is_ascii_digit() || byte == b'/')
                }),
                "alkstore-compensates" => job.compensates().is_some(),
                _ => false,
            };
            let kept = job
                .headers
                .iter()
                .filter(|(name, _)| is_kept(name))
                .collect();
            job.headers = kept;
            job.output = None;
            job.progress = None;
            for error in &mut job.errors {
                HIDDEN.clone_into(&mut error.message);
            }
            for text in [&mut job.last_error, &mut job.unique_key, &mut job.group]
                .into_iter()
                .flatten()
            {
                HIDDEN.clone_into(text);
            }
        }
        job
    }
}
