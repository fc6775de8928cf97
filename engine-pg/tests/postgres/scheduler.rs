//! Cron and interval schedules.

mod cron;
mod stalled_schedules;
