use alkstore::{BoxedEngine, TypedQueue};

fn send(mail: TypedQueue<BoxedEngine, u64>) {
    let _ = mail.job(&"ada").send();
}

fn main() {}
