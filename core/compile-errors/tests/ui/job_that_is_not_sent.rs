#![deny(unused_must_use)]

use alkstore::{BoxedEngine, TypedQueue};

pub fn send(mail: TypedQueue<BoxedEngine, u64>) {
    mail.job(&7).priority(1);
}

fn main() {}
