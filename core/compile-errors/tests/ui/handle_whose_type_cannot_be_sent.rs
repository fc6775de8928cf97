use alkstore::{BoxedEngine, EnqueueOpts, TypedQueue, TypedStream};

fn send<T>(events: TypedStream<BoxedEngine, T>, jobs: TypedQueue<BoxedEngine, T>) {
    let _ = events.publish(&"ada");
    let _ = events.publish_with_key(None, &"ada");
    let _ = jobs.enqueue(&"ada", EnqueueOpts::default());
}

fn main() {}
