use alkstore::{HOUR, MINUTE, QueueDef};

const NEVER: QueueDef<u64> = QueueDef::new("bills").max_attempts(0);
const SHRINKING: QueueDef<u64> = QueueDef::new("bills").backoff(HOUR, MINUTE);

fn main() {
    println!("{NEVER:?} {SHRINKING:?}");
}
