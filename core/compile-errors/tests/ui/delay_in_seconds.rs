use alkstore::{BoxedEngine, TypedQueue};

fn send(mail: TypedQueue<BoxedEngine, u64>) {
    let _ = mail.job(&7).delay(60).send();
}

fn main() {}
