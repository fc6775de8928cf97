//! Borrowing a pooled connection while the reserved one is busy.

use std::time::Duration;

use alkstore::Store;
use alkstore::engine::Backend as _;
use alkstore_contract_tests::postgres_server::{PostgresServer, Proxy};
use alkstore_postgres::PostgresOptions;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_stays_open_if_the_reserved_one_becomes_free_during_its_check() {
    let database = PostgresServer::shared().create_database();
    let proxy = Proxy::to(database.server().address());
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/{}",
        proxy.port(),
        database.name()
    );
    let options = PostgresOptions::new().pool(1).listen(false);
    let store = Store::new(options.open(&url).await.unwrap());
    let background = store.engine().background().unwrap().spawner().unwrap();
    let ping_reserved = async || {
        let store = store.clone();
        let ping = async move { store.ping().await.unwrap() };
        background.run(ping).await.unwrap();
    };
    ping_reserved().await;
    store.ping().await.unwrap();
    let connections = proxy.served();

    // The first ping frees the reserved connection after 300 ms. The second checks the pooled one
    // from 200 to 500 ms.
    proxy.set_delay(Duration::from_millis(150));
    tokio::join!(ping_reserved(), ping_reserved());
    proxy.set_delay(Duration::ZERO);
    store.ping().await.unwrap();
    assert_eq!(proxy.served(), connections);
}
