//! Frozen: the traits that the engine forwards unchanged.

use std::collections::BTreeMap;

use alkstore::engine::{
    ActivityRow, Advance, After, AttemptCounts, ConsumerInfo, HeldGroup, JobCounts, JobList,
    JobPosition, KeyInfo, LastIds, LockInfo, Locks, NewEvent, NewSchedule, Notify, Operate,
    PolicyCounts, PolicyList, Record, Results, ScheduleInfo, ScheduleOutlook, ScheduleSnapshot,
    Schedules, Scope, StreamInfo, Streams, Topic, Transfer, TrimStep,
};
use alkstore::{Job, Result, StreamEvent, WakeReceiver};

use super::engine::Strict;

impl Streams for Strict {
    async fn append_events(
        &self,
        scope: Scope<'_, Self::Conn>,
        events: &[NewEvent<'_>],
    ) -> Result<Results<i64>> {
        self.inner.append_events(scope, events).await
    }

    async fn stage_event(&self, scope: Scope<'_, Self::Conn>, event: &NewEvent<'_>) -> Result<()> {
        self.inner.stage_event(scope, event).await
    }

    async fn publish_staged(&self, stream: &str) -> Result<()> {
        self.inner.publish_staged(stream).await
    }

    async fn read_events(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        after: After<'_>,
        limit: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.inner.read_events(scope, stream, after, limit).await
    }

    async fn read_page(
        &self,
        stream: &str,
        offset: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<StreamEvent>> {
        self.inner.read_page(stream, offset, limit, bytes).await
    }

    async fn save_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.inner
            .save_offset(scope, stream, consumer, offset)
            .await
    }

    async fn find_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
    ) -> Result<i64> {
        self.inner.find_offset(scope, stream, consumer).await
    }

    async fn advance_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        from: i64,
        to: i64,
    ) -> Result<bool> {
        self.inner
            .advance_offset(scope, stream, consumer, from, to)
            .await
    }

    async fn rewind_offset(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        offset: i64,
    ) -> Result<bool> {
        self.inner
            .rewind_offset(scope, stream, consumer, offset)
            .await
    }

    async fn register_consumer(&self, stream: &str, consumer: &str) -> Result<()> {
        self.inner.register_consumer(stream, consumer).await
    }

    async fn find_attempts(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
    ) -> Result<Option<i64>> {
        self.inner.find_attempts(scope, stream, consumer).await
    }

    async fn save_attempts(
        &self,
        scope: Scope<'_, Self::Conn>,
        stream: &str,
        consumer: &str,
        attempts: i64,
    ) -> Result<()> {
        self.inner
            .save_attempts(scope, stream, consumer, attempts)
            .await
    }

    async fn trim_events(&self, stream: &str, after: i64, up_to: i64) -> Result<TrimStep> {
        self.inner.trim_events(stream, after, up_to).await
    }
}

impl Locks for Strict {
    async fn acquire_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<i64>> {
        self.inner.acquire_lock(name, owner, ttl).await
    }

    async fn renew_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.inner.renew_lock(name, token, ttl).await
    }

    async fn resume_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.inner.resume_lock(name, token, ttl).await
    }

    async fn release_lock(&self, name: &str, token: i64) -> Result<bool> {
        self.inner.release_lock(name, token).await
    }

    async fn check_lock(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
        token: i64,
    ) -> Result<bool> {
        self.inner.check_lock(scope, name, token).await
    }
}

impl Notify for Strict {
    async fn send_notify(
        &self,
        scope: Scope<'_, Self::Conn>,
        channel: &str,
        payload: &[u8],
    ) -> Result<()> {
        self.inner.send_notify(scope, channel, payload).await
    }

    async fn listen(&self, topic: Topic<'_>) -> Result<WakeReceiver> {
        self.inner.listen(topic).await
    }

    fn notify_limit(&self) -> Option<usize> {
        self.inner.notify_limit()
    }
}

impl Schedules for Strict {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        self.inner.upsert_schedule(schedule).await
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        self.inner.schedules_keep_backoff_max()
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        self.inner.delete_schedule(name).await
    }

    async fn read_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        limit: i64,
    ) -> Result<ScheduleSnapshot> {
        self.inner.read_schedules(scope, limit).await
    }

    async fn reset_boundaries(&self) -> Result<()> {
        self.inner.reset_boundaries().await
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        self.inner.advance_schedules(scope, steps).await
    }

    async fn schedule_outlook(&self) -> Result<ScheduleOutlook> {
        self.inner.schedule_outlook().await
    }

    async fn lock_schedule(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
    ) -> Result<Option<ScheduleInfo>> {
        self.inner.lock_schedule(scope, name).await
    }

    async fn lock_cron_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> Result<Vec<ScheduleInfo>> {
        self.inner
            .lock_cron_schedules(scope, due_by, planned_after, limit)
            .await
    }

    async fn put_schedule(
        &self,
        scope: Scope<'_, Self::Conn>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> Result<bool> {
        self.inner.put_schedule(scope, schedule, replace).await
    }
}

impl Operate for Strict {
    async fn ping(&self) -> Result<()> {
        self.inner.ping().await
    }

    async fn facts(&self) -> Result<BTreeMap<&'static str, i64>> {
        self.inner.facts().await
    }

    async fn list_queues(&self, limit: i64) -> Result<Vec<String>> {
        self.inner.list_queues(limit).await
    }

    async fn count_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        self.inner.count_jobs(queues, limit).await
    }

    async fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.inner.list_jobs(queue, list, after, limit).await
    }

    async fn list_jobs_within(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.inner
            .list_jobs_within(queue, list, after, limit, bytes)
            .await
    }

    async fn take_dead(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        ids: &[i64],
    ) -> Result<Vec<Job>> {
        self.inner.take_dead(scope, queue, ids).await
    }

    async fn pause_queue(&self, queue: &str, paused: bool) -> Result<bool> {
        self.inner.pause_queue(queue, paused).await
    }

    async fn shorten_claims(&self, queue: &str) -> Result<()> {
        self.inner.shorten_claims(queue).await
    }

    async fn list_streams(&self, after: &str, limit: i64) -> Result<Vec<StreamInfo>> {
        self.inner.list_streams(after, limit).await
    }

    async fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> Result<Vec<ConsumerInfo>> {
        self.inner.list_consumers(stream, consumer, limit).await
    }

    async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<bool> {
        self.inner.delete_consumer(stream, consumer).await
    }

    async fn list_locks(&self, after: &str, limit: i64) -> Result<Vec<LockInfo>> {
        self.inner.list_locks(after, limit).await
    }

    async fn list_schedules(&self, after: &str, limit: i64) -> Result<Vec<ScheduleInfo>> {
        self.inner.list_schedules(after, limit).await
    }

    async fn count_policy_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<PolicyCounts>> {
        self.inner.count_policy_jobs(queues, limit).await
    }

    async fn list_policy_jobs(
        &self,
        queue: &str,
        list: PolicyList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.inner
            .list_policy_jobs(queue, list, after, limit, bytes)
            .await
    }

    async fn held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        self.inner.held_groups(queue, limit).await
    }

    async fn record_activity(&self, worker: &str, queues: &[(&str, AttemptCounts)]) -> Result<()> {
        self.inner.record_activity(worker, queues).await
    }

    async fn list_activity(&self, limit: i64) -> Result<Vec<ActivityRow>> {
        self.inner.list_activity(limit).await
    }
}

impl Transfer for Strict {
    async fn last_ids(&self) -> Result<LastIds> {
        self.inner.last_ids().await
    }

    async fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.inner.export_jobs(dead, after, limit, bytes).await
    }

    async fn export_keys(&self, queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>> {
        self.inner.export_keys(queue, key, limit).await
    }

    async fn clear(&self, paused: &str) -> Result<()> {
        self.inner.clear(paused).await
    }

    fn imports(&self, record: &Record) -> bool {
        self.inner.imports(record)
    }

    async fn import(&self, scope: Scope<'_, Self::Conn>, records: &[Record]) -> Result<()> {
        self.inner.import(scope, records).await
    }
}
