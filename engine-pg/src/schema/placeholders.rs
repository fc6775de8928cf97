//! Putting a schema's name into migrations and stored functions.

use super::Schema;
use crate::notify::internal_channel;
use crate::queue::watermark::late_jobs;
use crate::sql::literal;
use crate::template::fill;

impl Schema {
    /// Fills in the placeholders that depend on the schema's name. Released migrations use them, so
    /// their values must never change.
    pub(super) fn text(&self, sql: &str) -> String {
        let schema = self.quoted();
        let values = [
            ("name", literal(&self.name)),
            ("late_jobs", late_jobs(&schema)),
            ("job_ids", literal(&format!("{schema}.jobs_id_seq"))),
            (
                "private_function",
                literal(&format!("{schema}.require_staged_events()")),
            ),
            ("channel", literal(&internal_channel(self))),
            ("quote", format!("$alkstore_{:x}$", self.hash())),
            ("inner_quote", format!("$repair_{:x}$", self.hash())),
            ("schema", schema),
        ];
        fill(sql, &values)
    }
}
