//! Decides what a caller of the Peer service has proven, and what it may do without proof.
//!
//! A stranger is a caller without a member's certificate, while clients need a certificate or a
//! user. The members of a cluster with plain peer URLs are strangers to each other, so only what no
//! running member needs can be withheld:
//!
//! - A sole member has no peers. It shows a stranger's call to its guards, and answers the
//!   questions that the guards of other members ask. It refuses everything else.
//! - Only `ballast rebuild` downloads the store. A stranger needs the credentials for a snapshot.
//!
//! Not here: which certificates the peer port accepts at all (`transport/tls/verify.rs`).
//!
//! etcd: its peer port serves every caller that can connect.

use tonic::Status;

use crate::config::Config;
use crate::request::Context;
use crate::state::auth::Need;
use crate::transport::caller::Caller;
use crate::transport::tls::Tls;

const HAS_NO_PEERS: &str = "ballast: this member is the only one of its cluster, so its peer port \
    exchanges no data with a caller that lacks a member's certificate";
const NEEDS_CREDENTIALS: &str = "ballast: a copy of the store needs a member's peer certificate, \
    or the credentials for a snapshot at a client URL";

/// What a caller's connection proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has a certificate that only members get.
    Member,
    /// It has a certificate that the peer port accepts, but that may be a client's.
    MemberOrClient,
    /// It proves nothing, and clients need no certificate either.
    Anonymous,
    /// It proves nothing, although clients need a certificate.
    Uncertified,
    /// It has come through a client port, whose checks it has passed.
    Client,
}

/// What the flags say about the certificates on the peer port.
#[derive(Clone, Debug)]
pub struct PeerAccess {
    holders: Holders,
    clients_need_certificates: bool,
}

/// Who can get a certificate that the peer port accepts.
#[derive(Clone, Debug)]
enum Holders {
    Members,
    /// One CA signs both kinds. `own_name` is the common name of this member's certificate.
    MembersAndClients {
        own_name: Option<String>,
    },
    /// The system's CAs sign for anybody.
    Anybody,
}

impl PeerAccess {
    pub(crate) fn new(config: &Config, peer: &Tls, client: &Tls) -> Self {
        let options = &config.peer_tls;
        let holders = if options.trusted_ca_file.is_none() && options.allows_any_name() {
            Holders::Anybody
        } else if peer.accepts_clients_of(client) {
            let own_name = peer.own_common_name();
            Holders::MembersAndClients { own_name }
        } else {
            Holders::Members
        };

        Self {
            holders,
            clients_need_certificates: config.clients_need_certificates(),
        }
    }

    pub(super) fn standing(&self, caller: &Caller) -> Standing {
        match &self.holders {
            Holders::Members if caller.has_certificate => Standing::Member,
            Holders::MembersAndClients { own_name } if caller.has_certificate => {
                if own_name.is_some() && caller.common_name.as_deref() == own_name.as_deref() {
                    Standing::Member
                } else {
                    Standing::MemberOrClient
                }
            }
            _ if self.clients_need_certificates => Standing::Uncertified,
            _ => Standing::Anonymous,
        }
    }
}

impl Standing {
    /// Refuses a stranger if this member is the only one. Call it before data is given or taken.
    pub(super) fn admit_to_data(self, context: &Context) -> Result<(), Status> {
        if self.is_stranger(context) && is_sole_member(context) {
            return Err(Status::permission_denied(HAS_NO_PEERS));
        }
        Ok(())
    }

    /// Admits a caller to a copy of the whole store, and audits a refusal. Returns the user's name,
    /// which is empty if the caller needs none.
    pub(super) async fn admit_to_copy(
        self,
        context: &Context,
        caller: &Caller,
    ) -> Result<String, Status> {
        // A token alone is enough for a snapshot only where clients need no certificate.
        let is_like_client =
            self == Self::Client || (self == Self::Anonymous && caller.token().is_some());
        if is_like_client {
            let user = context.authorize(caller, Need::Admin).await?;
            return Ok(user.name().to_owned());
        }

        if self.is_stranger(context) {
            let refusal = Status::permission_denied(NEEDS_CREDENTIALS);
            return Err(context.deny(caller, caller.method, refusal, String::new));
        }
        Ok(String::new())
    }

    fn is_stranger(self, context: &Context) -> bool {
        let needs_users = || context.auth.epoch().is_enabled() && !context.auth_settings.ignored;
        match self {
            Self::Member => false,
            // Without users, a client may do everything anyway.
            Self::MemberOrClient | Self::Anonymous => needs_users(),
            Self::Uncertified | Self::Client => true,
        }
    }
}

/// The log learns first that a member is added, and the member list learns last that one is gone.
fn is_sole_member(context: &Context) -> bool {
    context.raft.roster.is_only_node() && context.cluster.members().len() <= 1
}
