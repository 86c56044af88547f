//! Says whom a request runs as, and carries that in the header of its command.
//!
//! | principal | `username` | `auth_revision` |
//! |---|---|---|
//! | the server | empty | 0 |
//! | anonymous | empty | the revision at its arrival |
//! | a token | its user | the revision at which it was valid |
//! | a certificate | its common name | `u64::MAX` |
//!
//! Promises: no client is written as the server.

use ballast_api::etcdserverpb::RequestHeader;

use super::FIRST_REVISION;

const SERVER_REVISION: u64 = 0;
const CERTIFICATE_REVISION: u64 = u64::MAX;

/// Whom a request runs as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// The server itself, whose commands are not checked. Release 0.1.0 wrote this header for all
    /// commands, and what it acknowledged must not be refused on replay.
    Server,
    /// A client without credentials, which arrived at this auth revision.
    Anonymous {
        revision: u64,
    },
    Token(TokenUser),
    /// The user that a client certificate names. No auth command revokes a certificate, but the
    /// user's roles are still checked.
    Certificate {
        name: String,
    },
}

/// The user that a token stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenUser {
    pub name: String,
    /// The last auth revision at which the token is known to be valid.
    pub revision: u64,
}

impl Principal {
    /// The user's name. Empty without credentials.
    pub fn name(&self) -> &str {
        match self {
            Self::Server | Self::Anonymous { .. } => "",
            Self::Token(TokenUser { name, .. }) | Self::Certificate { name } => name,
        }
    }

    /// See [`TokenUser::revision`]. `None` without a token.
    pub fn token_revision(&self) -> Option<u64> {
        match self {
            Self::Token(user) => Some(user.revision),
            Self::Server | Self::Anonymous { .. } | Self::Certificate { .. } => None,
        }
    }

    /// The header of the command with the request id `id`.
    pub fn into_header(self, id: u64) -> RequestHeader {
        let (username, auth_revision) = match self {
            Self::Server => (String::new(), SERVER_REVISION),
            Self::Anonymous { revision } => (String::new(), revision.max(FIRST_REVISION)),
            Self::Token(user) => (user.name, user.revision.max(FIRST_REVISION)),
            Self::Certificate { name } => (name, CERTIFICATE_REVISION),
        };
        RequestHeader {
            id,
            username,
            auth_revision,
        }
    }

    /// The principal of a command in the log.
    pub fn from_header(header: Option<&RequestHeader>) -> Self {
        let Some(header) = header else {
            return Self::Server;
        };
        let name = header.username.clone();
        match header.auth_revision {
            SERVER_REVISION => Self::Server,
            revision if name.is_empty() => Self::Anonymous { revision },
            CERTIFICATE_REVISION => Self::Certificate { name },
            revision => Self::Token(TokenUser { name, revision }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(username: &str, auth_revision: u64) -> RequestHeader {
        RequestHeader {
            id: 9,
            username: username.to_owned(),
            auth_revision,
        }
    }

    fn token(revision: u64) -> Principal {
        let name = "ann".to_owned();
        Principal::Token(TokenUser { name, revision })
    }

    #[test]
    fn each_principal_has_its_released_header_and_is_read_back() {
        let name = "ann".to_owned();
        for (principal, header) in [
            (Principal::Server, header("", 0)),
            (Principal::Anonymous { revision: 7 }, header("", 7)),
            (token(7), header("ann", 7)),
            (Principal::Certificate { name }, header("ann", u64::MAX)),
        ] {
            assert_eq!(Principal::from_header(Some(&header)), principal);
            assert_eq!(principal.into_header(9), header);
        }
    }

    #[test]
    fn only_the_revision_decides_whether_a_command_is_the_servers() {
        assert_eq!(Principal::from_header(None), Principal::Server);
        let read = |name, revision| Principal::from_header(Some(&header(name, revision)));
        assert_eq!(read("ann", 0), Principal::Server);
        let revision = u64::MAX;
        assert_eq!(read("", revision), Principal::Anonymous { revision });
    }

    #[test]
    fn no_client_is_written_as_the_server() {
        for client in [Principal::Anonymous { revision: 0 }, token(0)] {
            let read = Principal::from_header(Some(&client.into_header(9)));
            assert_ne!(read, Principal::Server);
        }
    }
}
