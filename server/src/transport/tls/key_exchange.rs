//! Chooses the group of a handshake's key exchange by the client's order of preference.
//!
//! A server of rustls takes P-384 whenever the client supports it. Go's clients support it, but
//! send their first key for X25519. So each of their handshakes would take another round trip, and
//! several times the CPU. rustls has no setting for this, so a server has two configurations.

use rustls::NamedGroup;
use rustls::crypto::{CryptoProvider, ring};

/// The cryptography of every connection. As a client, it prefers the cheapest group.
pub(super) fn provider() -> CryptoProvider {
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};

    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let default = ring::default_provider();
    CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..default
    }
}

/// The provider for the clients that do not [prefer P-384](prefers_p384).
pub(super) fn without_p384(provider: &CryptoProvider) -> CryptoProvider {
    let mut provider = provider.clone();
    let groups = &mut provider.kx_groups;
    groups.retain(|group| group.name() != NamedGroup::secp384r1);
    provider
}

/// Whether P-384 is the first of the client's groups that [`provider`] has.
pub(super) fn prefers_p384(offered: &[NamedGroup]) -> bool {
    use NamedGroup::{X25519, secp256r1, secp384r1};

    let is_supported = |group: &&NamedGroup| matches!(group, X25519 | secp256r1 | secp384r1);
    offered.iter().find(is_supported) == Some(&secp384r1)
}
