//! Follows a certificate up to its root, to find who signed it and when it stops working.
//!
//! Links are matched by names and key identifiers. Signatures are verified in `read.rs`.

use x509_parser::extensions::ParsedExtension;
use x509_parser::pem::parse_x509_pem;

use super::read::blocks;

/// More links than any real chain has. It ends a loop of authorities that sign each other.
const LINKS_MAX: usize = 8;

/// One certificate of a chain. Times are in seconds since the epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub pem: String,
    /// The subject, for messages.
    pub name: String,
    pub not_before: i64,
    pub not_after: i64,
    subject: Vec<u8>,
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    issuer_key_id: Option<Vec<u8>>,
}

impl Link {
    /// The readable certificates of a bundle, in its order.
    pub fn all(bundle: &str) -> Vec<Self> {
        blocks(bundle).filter_map(Self::parse).collect()
    }

    fn parse(pem: String) -> Option<Self> {
        let (_, block) = parse_x509_pem(pem.as_bytes()).ok()?;
        let parsed = block.parse_x509().ok()?;
        let (mut key_id, mut issuer_key_id) = (None, None);
        for extension in parsed.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => key_id = Some(id.0.to_vec()),
                ParsedExtension::AuthorityKeyIdentifier(issuer) => {
                    issuer_key_id = issuer.key_identifier.as_ref().map(|id| id.0.to_vec());
                }
                _ => {}
            }
        }
        Some(Self {
            name: parsed.subject().to_string(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            key_id,
            issuer_key_id,
            pem,
        })
    }

    pub fn lifetime(&self) -> i64 {
        self.not_after - self.not_before
    }

    fn has_signed(&self, other: &Self) -> bool {
        let ids = self.key_id.as_ref().zip(other.issuer_key_id.as_ref());
        self.subject == other.issuer && ids.is_none_or(|(own, wanted)| own == wanted)
    }
}

/// A holder's certificate, followed by the authorities above it.
#[derive(Clone, Debug)]
pub struct Chain {
    links: Vec<Link>,
    /// The chain leads to one of the authorities that it was built with.
    pub is_trusted: bool,
}

impl Chain {
    /// The chain of the first certificate in `certificate`. Of an authority that was renewed with
    /// its key, the copy that lasts longest counts.
    pub fn of(certificate: &str, authorities: &str) -> Option<Self> {
        let (sent, trusted) = (Link::all(certificate), Link::all(authorities));
        let mut links = vec![sent.first()?.clone()];
        let mut is_trusted = trusted.contains(&links[0]);
        while let Some(last) = links.last()
            && links.len() < LINKS_MAX
            && !last.has_signed(last)
        {
            // No verifier looks at what is sent beyond a trusted authority.
            let sent = sent.iter().filter(|_| !is_trusted);
            let issuers = sent.chain(&trusted).filter(|it| it.has_signed(last));
            let Some(issuer) = issuers.max_by_key(|it| (trusted.contains(it), it.not_after)) else {
                break;
            };
            is_trusted = trusted.contains(issuer);
            links.push(issuer.clone());
        }
        Some(Self { links, is_trusted })
    }

    pub fn leaf(&self) -> &Link {
        &self.links[0]
    }

    pub fn authorities(&self) -> &[Link] {
        &self.links[1..]
    }

    pub fn first_authority_to_end(&self) -> Option<&Link> {
        self.authorities().iter().min_by_key(|link| link.not_after)
    }

    /// The authority that ends before the holder's certificate does.
    pub fn outlived(&self) -> Option<&Link> {
        self.first_authority_to_end()
            .filter(|authority| authority.not_after < self.leaf().not_after)
    }

    /// The link with whose end the holder's certificate stops working.
    pub fn first_to_end(&self) -> &Link {
        self.outlived().unwrap_or(self.leaf())
    }

    /// The authority that signed the holder's certificate, if another one stands above it.
    pub fn intermediate(&self) -> Option<&Link> {
        self.links.get(1).filter(|_| self.links.len() > 2)
    }
}
