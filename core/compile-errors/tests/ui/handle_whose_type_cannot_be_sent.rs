use alkstore::{BoxedEngine, EnqueueOpts, TypedQueue, TypedStream};

type NotSync = std::cell::Cell<i64>;

fn send(events: TypedStream<BoxedEngine, NotSync>, jobs: TypedQueue<BoxedEngine, NotSync>) {
    let _ = events.publish(&"ada");
    let _ = events.publish_with_key(None, &"ada");
    let _ = jobs.enqueue(&"ada", EnqueueOpts::default());
}

fn main() {}
