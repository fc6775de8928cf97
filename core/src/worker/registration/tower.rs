//! Using tower services as handlers.

use std::future::poll_fn;

use futures::future::BoxFuture;
use tower_service::Service;

use crate::worker::{Attempt, Failure, Outcome};

/// Turns a tower service into a handler, so that jobs can use layers such as timeouts and rate
/// limits. Each attempt clones the service and waits for it to be ready.
///
/// ```
/// # use std::convert::Infallible;
/// # use std::future::{Ready, ready};
/// # use std::task::{Context, Poll};
/// use alkstore::worker::{Attempt, Done, service_handler};
/// use alkstore::{Engine, Result, StopToken, Store, TypedQueue};
///
/// #[derive(Clone)]
/// struct Mailer;
///
/// impl tower_service::Service<(Attempt<()>, String)> for Mailer {
///     type Response = Done;
///     type Error = Infallible;
///     type Future = Ready<std::result::Result<Done, Infallible>>;
///
///     fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
///         Poll::Ready(Ok(()))
///     }
///
///     fn call(&mut self, (_attempt, to): (Attempt<()>, String)) -> Self::Future {
///         println!("sending a mail to {to}");
///         ready(Ok(Done))
///     }
/// }
///
/// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
/// store.worker("mailer", ()).handle(mail.slots(8), service_handler(Mailer)).run(StopToken::new()).await?;
/// # Ok(()) }
/// ```
pub fn service_handler<S, T, V>(
    service: V,
) -> impl Fn(Attempt<S>, T) -> BoxFuture<'static, Result<V::Response, Failure>>
+ Clone
+ Send
+ Sync
+ 'static
where
    S: Send + 'static,
    T: Send + 'static,
    V: Service<(Attempt<S>, T)> + Clone + Send + Sync + 'static,
    V::Response: Into<Outcome> + Send,
    V::Error: Into<Failure> + Send,
    V::Future: Send + 'static,
{
    move |attempt, payload| {
        let mut service = service.clone();
        Box::pin(async move {
            poll_fn(|cx| service.poll_ready(cx))
                .await
                .map_err(Into::into)?;
            service.call((attempt, payload)).await.map_err(Into::into)
        })
    }
}
