//! Reads the keys that encrypt an archive: age identities, and the public keys of others.
//!
//! Promises: no error and no `Debug` output shows a secret key. Keys that parse can encrypt.

#![expect(
    deprecated,
    reason = "age prefers post-quantum keys, but X25519 is what `age-keygen` makes by default"
)]

use std::fmt;
use std::sync::Arc;

use age::{pq, x25519};
use ballast_text::unquoted;

const SECRET_PREFIX: &str = "AGE-SECRET-KEY-";
/// A post-quantum public key has almost 2,000 characters. An X25519 one has this many.
const FINGERPRINT_CHARS: usize = 62;
const HOW_TO_MAKE_ONE: &str = "`age-keygen -o FILE` makes one";

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeyError(String);

type Identity = Arc<dyn age::Identity + Send + Sync>;
type Recipient = Arc<dyn age::Recipient + Send + Sync>;

/// The first identity and all recipients encrypt. All identities decrypt. The default has no keys.
#[derive(Clone, Default)]
pub struct Keys {
    /// Each with the fingerprint of its public key.
    identities: Vec<(String, Identity)>,
    recipients: Vec<(String, Recipient)>,
}

impl Keys {
    /// `identity_file` is what `age-keygen` writes, or several of those joined.
    pub fn parse(identity_file: &[u8], recipients: &[String]) -> Result<Self, KeyError> {
        let mut keys = Self::default();
        let text = crate::text_file::decode(identity_file).replace("\r\n", "\n");
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            let line = unquoted(line);
            // `age-keygen` prints the public key to stderr, which a redirection may have caught.
            if line.is_empty() || line.starts_with('#') || line.starts_with("Public key:") {
                continue;
            }
            let (public, identity) =
                identity(line).map_err(|why| KeyError(format!("line {number} {why}")))?;
            if keys.identities.is_empty() {
                keys.add_recipient(&public)?;
            }
            keys.identities.push((fingerprint(&public), identity));
        }
        if keys.identities.is_empty() {
            let why = format!("it holds no line that begins with {SECRET_PREFIX}");
            return Err(KeyError(format!("{why}; {HOW_TO_MAKE_ONE}")));
        }
        for recipient in recipients {
            keys.add_recipient(recipient)?;
        }
        if age::Encryptor::with_recipients(keys.recipients()).is_err() {
            let why = "the first key and the recipients must all be post-quantum, or none of them";
            return Err(KeyError(why.to_owned()));
        }
        Ok(keys)
    }

    fn add_recipient(&mut self, text: &str) -> Result<(), KeyError> {
        let (name, recipient) = (fingerprint(unquoted(text)), recipient(text)?);
        if self.recipients.iter().all(|(known, _)| *known != name) {
            self.recipients.push((name, recipient));
        }
        Ok(())
    }

    pub fn encrypts(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Names the keys that can decrypt what these keys encrypt.
    pub fn fingerprints(&self) -> Vec<String> {
        let names = self.recipients.iter().map(|(name, _)| name.clone());
        names.collect()
    }

    /// Names the keys that decrypt.
    pub fn identity_fingerprints(&self) -> Vec<String> {
        let names = self.identities.iter().map(|(name, _)| name.clone());
        names.collect()
    }

    /// Whether these keys can read an object that is encrypted to `fingerprints`, if to any.
    pub fn can_open(&self, fingerprints: &[String]) -> bool {
        let is_among = |(name, _): &(String, Identity)| fingerprints.contains(name);
        fingerprints.is_empty() || self.identities.iter().any(is_among)
    }

    pub(crate) fn recipients(&self) -> impl Iterator<Item = &dyn age::Recipient> {
        self.recipients
            .iter()
            .map(|(_, recipient)| recipient.as_ref() as _)
    }

    pub(crate) fn identities(&self) -> impl Iterator<Item = &dyn age::Identity> {
        self.identities
            .iter()
            .map(|(_, identity)| identity.as_ref() as _)
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keys").field(&self.fingerprints()).finish()
    }
}

pub fn check_recipient(text: &str) -> Result<(), KeyError> {
    recipient(text).map(drop)
}

fn recipient(text: &str) -> Result<Recipient, KeyError> {
    let text = unquoted(text);
    if let Ok(recipient) = text.parse::<x25519::Recipient>() {
        return Ok(Arc::new(recipient));
    }
    if let Ok(recipient) = text.parse::<pq::Recipient>() {
        return Ok(Arc::new(recipient));
    }
    Err(KeyError(if text.to_uppercase().contains(SECRET_PREFIX) {
        "a recipient is a secret key; give the public one, which `age-keygen -y` prints".to_owned()
    } else {
        let text = fingerprint(text);
        format!("the recipient {text:?} is not a whole age public key, which begins with age1")
    }))
}

/// Returns the public key too.
fn identity(line: &str) -> Result<(String, Identity), String> {
    let upper = line.to_uppercase();
    if let Ok(identity) = upper.parse::<x25519::Identity>() {
        return Ok((identity.to_public().to_string(), Arc::new(identity)));
    }
    if let Ok(identity) = upper.parse::<pq::Identity>() {
        return Ok((identity.to_public().to_string(), Arc::new(identity)));
    }
    let begins = |prefix| upper.starts_with(prefix);
    Err(if begins(SECRET_PREFIX) {
        "is an age key that was cut or mistyped".to_owned()
    } else if begins("AGE1") {
        format!("is a public key; give the file with the line that begins with {SECRET_PREFIX}")
    } else if begins("AGE-ENCRYPTION.ORG/") || begins("-----BEGIN AGE") {
        "begins an encrypted file: decrypt the key with `age -d` first".to_owned()
    } else if begins("AGE-PLUGIN-") || begins("-----BEGIN") {
        format!("begins a kind of key that is not supported; {HOW_TO_MAKE_ONE} that is")
    } else {
        format!("is not an age key; {HOW_TO_MAKE_ONE}")
    })
}

fn fingerprint(public_key: &str) -> String {
    public_key.chars().take(FINGERPRINT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;
    use crate::testing::new_key;

    #[test]
    fn a_key_file_as_people_save_it_gives_the_same_keys() {
        let (secret, public) = new_key();
        let file = format!("# created: today\n# public key: {public}\n{secret}\n");
        let utf16 = format!("\u{feff}{file}").encode_utf16().collect::<Vec<_>>();
        for bytes in [
            file.clone().into_bytes(),
            file.replace('\n', "\r\n").into_bytes(),
            file.replace('\n', "\r").into_bytes(),
            format!("\u{feff}Public key: {public}\n  \"{secret}\"").into_bytes(),
            secret.to_lowercase().into_bytes(),
            utf16.into_iter().flat_map(u16::to_le_bytes).collect(),
        ] {
            let keys = Keys::parse(&bytes, &[]).unwrap();
            assert_eq!(keys.fingerprints(), [public.as_str()]);
        }
    }

    #[test]
    fn an_unusable_key_is_named_by_its_line_and_never_shown() {
        let (secret, public) = new_key();
        let cut = &secret[..secret.len() - 1];
        for (file, recipient, why) in [
            (
                format!("#\r\n{cut}"),
                public.as_str(),
                "line 2 is an age key that was cut",
            ),
            (public.clone(), &public, "line 1 is a public key"),
            (String::new(), &public, "holds no line"),
            (secret.clone(), &secret, "a recipient is a secret key"),
            (secret.clone(), &public[1..], "not a whole age public key"),
        ] {
            let error = Keys::parse(file.as_bytes(), &[recipient.to_owned()]).unwrap_err();
            assert!(error.0.contains(why) && !error.0.contains(cut), "{error}");
        }
    }

    #[test]
    fn the_first_key_encrypts_and_all_decrypt() {
        let ((new, new_public), (old, old_public)) = (new_key(), new_key());
        let escrow = new_key().1;
        let recipients = [escrow.clone(), new_public.clone()];
        let keys = Keys::parse(format!("{new}\n{old}").as_bytes(), &recipients).unwrap();
        assert_eq!(keys.fingerprints(), [new_public, escrow.clone()]);
        assert!(keys.can_open(&[old_public]) && keys.can_open(&[]) && !keys.can_open(&[escrow]));
    }

    #[test]
    fn a_post_quantum_key_works_but_not_beside_a_classic_recipient() {
        let secret = pq::Identity::generate().to_string();
        let file = secret.expose_secret().as_bytes();
        assert!(Keys::parse(file, &[]).unwrap().encrypts());
        let error = Keys::parse(file, &[new_key().1]).unwrap_err();
        assert!(error.0.contains("post-quantum"), "{error}");
    }
}
