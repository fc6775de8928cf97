//! The application that `.ci/tls` builds with each TLS feature.
//!
//! A process can only install a rustls provider once, so each case runs in a process of its own.

use std::env;
use std::process::Command;

use alkstore::Store;
use alkstore_postgres::sqlx::PgPool;
use alkstore_postgres::sqlx::postgres::{PgConnectOptions, PgPoolOptions, PgSslMode};
use alkstore_postgres::{Postgres, PostgresOptions};
use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// Makes sqlx check only the issuer, for which it needs a default provider.
const ISSUER: &str = "sslmode=verify-ca&sslrootcert=~/ca.crt";
const ENCRYPTED: &str = "sslmode=require";

const CASES: &str = "url callback listener pool changed-pool unneeded installed roots own-client";

fn url(query: &str) -> String {
    let query = query.replace('~', &env::var("CERTIFICATES").unwrap());
    format!("{}?{query}", env::var("URL").unwrap())
}

async fn open(options: PostgresOptions, query: &str) -> alkstore::Result<Postgres> {
    options.open(&url(query)).await
}

/// Connects through the pool and the listener.
async fn use_engine(engine: Postgres) {
    let store = Store::new(engine);
    store.begin_tx().await.unwrap();
    store.listen("news").await.unwrap();
}

async fn run(case: &str) {
    let options = PostgresOptions::new();
    let engine = match case {
        "url" => open(options, "sslmode=require&sslrootcert=~/ca.crt").await,
        "callback" => {
            let verify = async |options: PgConnectOptions| {
                let options = options.ssl_root_cert(env::var("SSL_CERT_FILE")?);
                Ok(options.ssl_mode(PgSslMode::VerifyCa))
            };
            open(options.connect_options(verify), ENCRYPTED).await
        }
        "listener" => {
            // With the parameter, the listener itself is the first to connect to this URL.
            let listener = url(&format!("{ISSUER}&session_pooler=true"));
            open(options.listener_url(&listener), ENCRYPTED).await
        }
        "pool" => {
            let pool = PgPool::connect_lazy(&url(ISSUER)).unwrap();
            options.over_pool(pool).await
        }
        "changed-pool" => {
            let pool = PgPoolOptions::new().connect_lazy(&url(ENCRYPTED)).unwrap();
            let engine = options.over_pool(pool.clone()).await;
            pool.set_connect_options(url(ISSUER).parse().unwrap());
            engine
        }
        "unneeded" => {
            let verified = "sslmode=verify-full&sslrootcert=~/ca.crt&host=localhost";
            for query in [ENCRYPTED, verified] {
                use_engine(open(options.clone(), query).await.unwrap()).await;
            }
            return assert!(CryptoProvider::get_default().is_none());
        }
        "installed" => {
            aws_lc_rs::default_provider().install_default().unwrap();
            open(options, ISSUER).await
        }
        "roots" => {
            let engine = open(options, "sslrootcert=system&host=localhost").await;
            if cfg!(feature = "bundled-roots") {
                return assert!(format!("{:#}", engine.unwrap_err()).contains("UnknownIssuer"));
            }
            engine
        }
        // The guide's advice: with a matching feature, the application needn't install a provider.
        "own-client" if cfg!(feature = "ring") => return,
        "own-client" => {
            rustls::ClientConfig::builder();
            open(options, ISSUER).await
        }
        _ => panic!("unknown case {case}"),
    };
    use_engine(engine.unwrap()).await;
}

fn main() {
    if let Some(case) = env::args().nth(1) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        return runtime.enable_all().build().unwrap().block_on(run(&case));
    }
    let fails = |case: &&str| {
        let mut command = Command::new(env::current_exe().unwrap());
        !command.arg(case).status().unwrap().success()
    };
    let failed: Vec<_> = CASES.split(' ').filter(fails).collect();
    assert!(failed.is_empty(), "failed cases: {failed:?}");
}
