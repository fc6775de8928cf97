use alkstore::{QueueDef, StreamDef};

const BILLS: QueueDef<u64> = QueueDef::new(" ");
const RESERVED: StreamDef<u64> = StreamDef::new("__alkstore_events");

fn main() {
    println!("{BILLS:?} {RESERVED:?}");
}
