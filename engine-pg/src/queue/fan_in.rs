//! Reading fan-ins. The logic that completes them is in `schema/functions/fan_ins.sql`.

use alkstore::engine::EXPORT_PAGE_BYTES;
use alkstore::{EndedMember, FanIn, MemberEnd, Result};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::sql::{get, within_bytes};
use crate::statement::{Scope, Statement, arguments};

const READING: &str = "reading a fan-in";

#[derive(Debug)]
pub(super) struct FanIns {
    find: Statement,
    list: Statement,
    members: Statement,
}

impl FanIns {
    pub(super) fn new(schema: &str) -> Self {
        let has_member = has_member(schema, "fan_ins.id");
        // Hide fan-ins that have no workflow, follow-up or live member left, and are waiting to be deleted.
        let kept = format!(
            "{schema}.fan_ins WHERE coalesce(nullif(run_id IS NOT NULL, false),
                (SELECT true FROM {schema}.jobs WHERE id = fan_ins.job),
                (SELECT true FROM {schema}.dead_jobs WHERE id = fan_ins.job), {has_member})"
        );
        // `$id` is a fan-in's id or its follow-up's. With `OR`, only a bitmap scan could use the indexes.
        let is_given =
            format!("id = coalesce((SELECT id FROM {schema}.fan_ins WHERE job = $id), $id)");
        let counts = ["done", "dead", "expired", "cancelled"]
            .map(|how| format!("count(*) FILTER (WHERE how = '{how}') AS {how}"));
        let count = |which: &str| {
            format!(
                "SELECT * FROM (SELECT * FROM {kept} AND {which}) AS found
                CROSS JOIN LATERAL (SELECT {} FROM {schema}.ended_members WHERE fan_in = found.id) AS counts ORDER BY id",
                counts.join(", ")
            )
        };
        let members = format!(
            "SELECT * FROM {schema}.ended_members WHERE fan_in = (SELECT id FROM {kept} AND {is_given}) AND job > $after
            ORDER BY job LIMIT $limit"
        );
        let size = "coalesce(octet_length(output), octet_length(payload), 0) + coalesce(octet_length(error), 0)";
        let members = within_bytes(&members, "job", size, &EXPORT_PAGE_BYTES.to_string());
        Self {
            find: Statement::reading(READING, "id", count(&is_given)).replanned(),
            list: Statement::reading(
                READING,
                "after, limit",
                count("id > $after ORDER BY id LIMIT $limit"),
            ),
            members: Statement::reading(READING, "id, after, limit", members).replanned(),
        }
    }
}

/// True if a fan-in has a live member. The SQL function of this name would cache its plan under the
/// caller's settings, so statements don't call it.
pub(super) fn has_member(schema: &str, fan_in: &str) -> String {
    format!(
        "(SELECT true FROM {schema}.jobs WHERE member_of = {fan_in} ORDER BY id + 0 DESC LIMIT 1) IS NOT NULL"
    )
}

fn fan_in(row: &PgRow) -> Result<FanIn> {
    let mut fan_in = FanIn::default();
    fan_in.id = get(row, "id")?;
    fan_in.job = get(row, "job")?;
    fan_in.members = get(row, "members")?;
    fan_in.queue = get(row, "queue")?;
    fan_in.member_queue = get(row, "member_queue")?;
    fan_in.done = get(row, "done")?;
    fan_in.dead = get(row, "dead")?;
    fan_in.expired = get(row, "expired")?;
    fan_in.cancelled = get(row, "cancelled")?;
    fan_in.run_id = get(row, "run_id")?;
    Ok(fan_in)
}

fn member(row: &PgRow) -> Result<EndedMember> {
    let end = MemberEnd::named(&get::<String>(row, "how")?);
    let mut member = EndedMember::new(get(row, "fan_in")?, get(row, "job")?, end);
    member.error = get(row, "error")?;
    // See `encode_lease` for what other members have in this column.
    if end == MemberEnd::Done {
        member.output = get(row, "output")?;
    }
    member.payload = get(row, "payload")?;
    Ok(member)
}

impl Postgres {
    pub(super) async fn read_fan_in(&self, scope: Scope<'_>, id: i64) -> Result<Option<FanIn>> {
        let find = &self.sql().fan_ins.find;
        Ok(self
            .inner()
            .read(scope, find, || arguments![id], fan_in)
            .await?
            .pop())
    }

    pub(super) async fn read_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        let list = &self.sql().fan_ins.list;
        let arguments = || arguments![after, limit];
        self.inner()
            .read(Scope::AutoCommit, list, arguments, fan_in)
            .await
    }

    pub(super) async fn read_ended_members(
        &self,
        scope: Scope<'_>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        let members = &self.sql().fan_ins.members;
        let arguments = || arguments![id, after, limit];
        self.inner().read(scope, members, arguments, member).await
    }
}
