//! Two members that meet over a pipe, with certificates of an authority made for the test.

use std::fs;

use tokio_rustls::TlsAcceptor;

use super::*;
pub(crate) use authority::Authority;

#[path = "../../tests/common/authority.rs"]
mod authority;
mod certificates;

/// The words of either side's failure: of who connects, of who is connected to.
pub(crate) async fn meet(from: &Arc<Tls>, to: &Arc<Tls>) -> Result<(), (String, String)> {
    let (ours, theirs) = tokio::io::duplex(64 * 1024);
    let connecting = async {
        let mut stream = from.connect("127.0.0.1", ours).await?;
        // Under TLS 1.3 whoever connects learns only now what is thought of its certificate.
        tokio::io::AsyncReadExt::read_u8(&mut stream).await
    };
    let accepting = async {
        let acceptor = TlsAcceptor::from(to.server().await?);
        let mut stream = acceptor.accept(theirs).await?;
        tokio::io::AsyncWriteExt::write_u8(&mut stream, 7).await?;
        tokio::io::AsyncWriteExt::flush(&mut stream).await
    };
    let (connected, accepted) = tokio::join!(connecting, accepting);
    match (connected, accepted) {
        (Ok(7), Ok(())) => Ok(()),
        (connected, accepted) => {
            let told =
                |error: Option<io::Error>| error.map_or(String::new(), |error| words(&error));
            Err((told(connected.err()), told(accepted.err())))
        }
    }
}
