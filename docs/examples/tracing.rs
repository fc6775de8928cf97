//! Propagates an OpenTelemetry trace from an HTTP request to the job it enqueues and that job's
//! retry.
//!
//! The program sends the request to itself, and prints the spans as OpenTelemetry exports them.

#![allow(clippy::print_stderr, reason = "the program says what it waits for")]

use std::time::Duration;

use alkstore::worker::{Attempt, Failure, Outcome};
use alkstore::{Headers, QueueDef, StopToken, Store};
use alkstore_sqlite::Sqlite;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tower::ServiceExt as _;
use tracing::{Instrument as _, Span, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

const MAIL: QueueDef<String> = QueueDef::new("mail");

/// Adapts job headers to OpenTelemetry's `Injector` and `Extractor` traits.
struct Carrier<H>(H);

impl Injector for Carrier<&mut Headers> {
    fn set(&mut self, name: &str, value: String) {
        self.0.insert(name, value);
    }
}

impl Extractor for Carrier<&Headers> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|(name, _)| name).collect()
    }
}

/// Adds the context of the current span to the headers of a job.
fn inject(headers: &mut Headers) {
    let context = Span::current().context();
    TraceContextPropagator::new().inject_context(&context, &mut Carrier(headers));
}

/// Makes the first attempt a child of the span that enqueued the job. Retries link to that span
/// instead.
fn connect(span: &Span, headers: &Headers, attempt: i64) {
    let context = TraceContextPropagator::new().extract(&Carrier(headers));
    if attempt == 1 {
        span.set_parent(context).ok();
    } else {
        span.add_link(context.span().span_context().clone());
    }
}

async fn order(State(store): State<Store<Sqlite>>) -> StatusCode {
    let to = "ada".to_owned();
    match store.queue_of(MAIL).job(&to).send().await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn send(attempt: Attempt<StopToken>, _to: String) -> Result<Outcome, Failure> {
    if attempt.attempts == 1 {
        // Returning an error would wait for the backoff.
        let (after, error) = (Duration::ZERO, "the mail server is busy".to_owned());
        return Ok(Outcome::Retry { after, error });
    }
    attempt.state.cancel();
    Ok(Outcome::Done)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(opentelemetry_stdout::SpanExporter::default())
        .build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    tracing_subscriber::registry().with(layer).init();

    let store = Store::<Sqlite>::open(":memory:")
        .await?
        .with_headers(inject);
    let site = Router::new()
        .route("/orders", post(order))
        .with_state(store.clone());
    let request = Request::post("/orders").body(Body::empty())?;
    let span = info_span!("POST /orders", otel.kind = "server");
    let response = site.oneshot(request).instrument(span).await?;
    eprintln!("the request was answered with {}", response.status());

    let stop = StopToken::new();
    let worker = store.worker("mailer", stop.clone()).prepare_span(connect);
    let worker = worker.handle(store.queue_of(MAIL).slots(1), send);
    worker.run(stop).await?;
    store.close().await;
    provider.shutdown()?;
    Ok(())
}
