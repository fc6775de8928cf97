//! Notices of deaths.

use alkstore::engine::{EXPIRED, Enqueue, notices_queue};

use super::Fault;
use super::database::Work;

impl Drop for Work<'_> {
    fn drop(&mut self) {
        for job in std::mem::take(&mut self.died) {
            self.member_died(&job);
            if let Some(key) = &job.unique_key
                && self.find_unique(&job.queue, key).is_none()
            {
                let name = (job.queue.clone(), key.clone());
                self.state.died_with_key.insert(name, job.id);
            }
            let error = job.last_error.as_deref().unwrap_or_default();
            let is_missed = error == EXPIRED && self.rules.breaks(Fault::ExpiryLeavesNoNotice);
            let Some(settings) = self
                .state
                .death_notices
                .get(&job.queue)
                .filter(|_| !is_missed)
            else {
                continue;
            };
            let (id, attempts, error) = (job.id, job.attempts, serde_json::Value::from(error));
            let head = format!(r#"{{"id":{id},"attempts":{attempts},"error":{error},"payload":"#);
            let queue = notices_queue(&job.queue);
            let payload = [head.as_bytes(), &job.payload, b"}"].concat();
            let headers = job.headers.encode().ok().flatten();
            let mut notice = Enqueue::new(&queue, &payload, *settings);
            notice.headers = headers.as_deref();
            self.insert_jobs(&[notice]);
        }
        self.follow_runs();
    }
}
