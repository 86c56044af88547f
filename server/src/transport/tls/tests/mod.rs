//! Test helpers: a CA, and a TLS handshake between two members over an in-memory pipe.

use std::fs;

use tokio_rustls::TlsAcceptor;

use super::*;
pub(crate) use authority::Authority;

#[path = "../../../../tests/common/authority.rs"]
mod authority;
mod certificates;

/// On failure, returns the error texts of the connecting side and of the accepting side.
pub(crate) async fn handshake(from: &Arc<Tls>, to: &Arc<Tls>) -> Result<(), (String, String)> {
    let (ours, theirs) = tokio::io::duplex(64 * 1024);
    let connecting = async {
        let mut stream = from.connect("127.0.0.1", ours).await?;
        // In TLS 1.3 the client learns only on its first read that its certificate was rejected.
        tokio::io::AsyncReadExt::read_u8(&mut stream).await
    };
    let accepting = async {
        let acceptor = TlsAcceptor::from(to.server(&[]).await?);
        let mut stream = acceptor.accept(theirs).await?;
        tokio::io::AsyncWriteExt::write_u8(&mut stream, 7).await?;
        tokio::io::AsyncWriteExt::flush(&mut stream).await
    };
    let (connected, accepted) = tokio::join!(connecting, accepting);
    match (connected, accepted) {
        (Ok(7), Ok(())) => Ok(()),
        (connected, accepted) => {
            let text = |error: Option<io::Error>| {
                error.map_or(String::new(), |error| describe_error(&error))
            };
            Err((text(connected.err()), text(accepted.err())))
        }
    }
}
