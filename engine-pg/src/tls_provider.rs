//! Choosing rustls's process-wide crypto provider where sqlx needs one.
//!
//! sqlx passes its provider to rustls explicitly, except when it verifies a certificate's issuer
//! but not its host name. There rustls uses the process-wide default. If none is installed, rustls
//! installs the one that its Cargo features select, and panics if they select two.
//!
//! We can't see rustls's features, so we install our feature's provider before such a connection.
//! With a single provider, that is what rustls would do next anyway. We install nothing for other
//! connections, because a default can only be set once, and the application may want to set it.

use sqlx::postgres::{PgConnectOptions, PgSslMode};

/// Call this before sqlx connects with `options`.
#[allow(deprecated, reason = "rustls deprecates `ring`, but `tls` promises it")]
pub(crate) fn install_if_needed(options: &PgConnectOptions) {
    if matches!(options.get_ssl_mode(), PgSslMode::VerifyCa) {
        #[cfg(any(
            feature = "tls",
            feature = "tls-rustls-ring-webpki",
            feature = "tls-rustls-aws-lc-rs-native-roots"
        ))]
        {
            // Like sqlx, prefer `ring` if features select both.
            #[cfg(not(any(feature = "tls", feature = "tls-rustls-ring-webpki")))]
            use rustls::crypto::aws_lc_rs::default_provider;
            #[cfg(any(feature = "tls", feature = "tls-rustls-ring-webpki"))]
            use rustls::crypto::ring::default_provider;

            // If any crate enables sqlx's `tls-native-tls`, sqlx doesn't use rustls at all. Only
            // the connector's type shows that.
            let connector = std::any::type_name::<sqlx_core::net::tls::TlsConnector>();
            if rustls::crypto::CryptoProvider::get_default().is_none()
                && !connector.contains("NativeTls")
            {
                // This fails if another thread has just installed one, which is as good.
                default_provider().install_default().ok();
            }
        }
    }
}
