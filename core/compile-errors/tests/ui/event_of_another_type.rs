use alkstore::{BoxedEngine, TypedStream};

fn publish(payments: TypedStream<BoxedEngine, i64>) {
    let _ = payments.publish(&"ada");
    let _ = payments.publish_with_key(Some("key"), &"ada");
}

fn main() {}
