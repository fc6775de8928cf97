use alkstore::{BoxedEngine, EnqueueOpts, Outbox, TypedQueue};

fn send(mail: TypedQueue<BoxedEngine, u64>) {
    let _ = mail.job(&"ada").send();
    let _ = mail.enqueue(&"ada", EnqueueOpts::default());
}

fn send_message(invoices: Outbox<BoxedEngine>) {
    let invoices = invoices.typed::<u64>();
    let _ = invoices.enqueue(&"ada", EnqueueOpts::default());
}

fn main() {}
