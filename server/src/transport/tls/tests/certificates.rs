//! Tests that unusual certificates and keys are accepted or rejected as in Go, in both roles.

use openssl::asn1::Asn1Time;
use openssl::bn::BigNum;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Private};
use openssl::rsa::Rsa;
use openssl::sign::Signer;
use openssl::symm::Cipher;
use openssl::x509::{X509, X509Extension, X509Name};

use super::*;

/// Extensions as in OpenSSL's configuration files, separated by blanks.
const CA: &str = "basicConstraints=critical,CA:true";
const HOST: &str = "subjectAltName=IP:127.0.0.1";

/// The template of a certificate.
#[derive(Clone)]
struct Request {
    name: &'static str,
    /// Without any the certificate has version 1.
    extensions: String,
    key: PKey<Private>,
    /// The validity period, in days from now.
    days: (i64, i64),
    digest: MessageDigest,
}

struct Issued {
    certificate: X509,
    key: PKey<Private>,
}

fn request(name: &'static str, extensions: &str) -> Request {
    Request {
        name,
        extensions: extensions.to_owned(),
        key: ec_key(Nid::X9_62_PRIME256V1),
        days: (-1, 1),
        digest: MessageDigest::sha256(),
    }
}

fn ec_key(curve: Nid) -> PKey<Private> {
    let key = EcKey::generate(&EcGroup::from_curve_name(curve).unwrap());
    key.unwrap().try_into().unwrap()
}

fn rsa_key(bits: u32) -> PKey<Private> {
    Rsa::generate(bits).unwrap().try_into().unwrap()
}

impl Request {
    fn key(mut self, key: &PKey<Private>) -> Self {
        self.key = key.clone();
        self
    }

    fn days(mut self, from: i64, until: i64) -> Self {
        self.days = (from, until);
        self
    }

    fn by(self, issuer: &Issued) -> Issued {
        self.sign(Some(issuer))
    }

    fn self_signed(self) -> Issued {
        self.sign(None)
    }

    fn sign(self, issuer: Option<&Issued>) -> Issued {
        let mut name = X509Name::builder().unwrap();
        name.append_entry_by_text("CN", self.name).unwrap();
        let name = name.build();
        let now = UnixTime::now().as_secs() as i64;
        let day = |days: i64| Asn1Time::from_unix(now + days * 86_400).unwrap();
        let serial = BigNum::from_u32(rand::random()).unwrap().to_asn1_integer();
        let parent = issuer.map(|issuer| &*issuer.certificate);
        let issuer_name = parent.map_or(&*name, |parent| parent.subject_name());
        let mut builder = X509::builder().unwrap();
        builder.set_serial_number(&serial.unwrap()).unwrap();
        builder.set_subject_name(&name).unwrap();
        builder.set_issuer_name(issuer_name).unwrap();
        builder.set_not_before(&day(self.days.0)).unwrap();
        builder.set_not_after(&day(self.days.1)).unwrap();
        builder.set_pubkey(&self.key).unwrap();
        for extension in self.extensions.split_whitespace() {
            builder.set_version(2).unwrap();
            let (name, value) = extension.split_once('=').unwrap();
            let context = builder.x509v3_context(parent, None);
            #[expect(deprecated, reason = "unsafe only with untrusted input")]
            let extension = X509Extension::new(None, Some(&context), name, value);
            builder.append_extension(extension.unwrap()).unwrap();
        }
        let signer = issuer.map_or(&self.key, |issuer| &issuer.key);
        let digest = match signer.id() {
            Id::ED25519 => MessageDigest::null(),
            _ => self.digest,
        };
        builder.sign(signer, digest).unwrap();
        Issued {
            certificate: builder.build(),
            key: self.key,
        }
    }
}

fn pem_of(all: &[&Issued]) -> Vec<u8> {
    all.iter()
        .flat_map(|each| each.certificate.to_pem().unwrap())
        .collect()
}

/// A member, and the folder of its files.
fn member(presented: &[&Issued], trusted: &[&Issued], version: &str) -> (Arc<Tls>, Authority) {
    let folder = Authority::new();
    let key = presented[0].key.private_key_to_pem_pkcs8().unwrap();
    fs::write(folder.file("a.key"), key).unwrap();
    fs::write(folder.file("a.crt"), pem_of(presented)).unwrap();
    fs::write(folder.file("ca.crt"), pem_of(trusted)).unwrap();
    let options = TlsOptions {
        side: Side::Peer,
        cert_file: Some(folder.file("a.crt")),
        key_file: Some(folder.file("a.key")),
        client_cert_auth: true,
        skip_client_san_verification: false,
        versions: suites::versions("", version, "", &mut Vec::new()).unwrap(),
        ..TlsOptions::for_tool(Some(folder.file("ca.crt")), None, None)
    };
    let tls = Tls::load(options, &folder.file("data"), &[]);
    (tls.unwrap(), folder)
}

/// Asserts the error of a member that trusts `trusted` when a client, and then a server, presents
/// the chain. None means that it is accepted.
#[track_caller]
fn assert_verdicts(presented: &[&Issued], trusted: &[&Issued], expected: [Option<&str>; 2]) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let own = request("judge", HOST).self_signed();
    for version in ["TLS1.2", "TLS1.3"] {
        let (verifier, _files) = member(&[&own], trusted, version);
        let (other, _files) = member(presented, &[&own], version);
        let as_client = runtime
            .block_on(handshake(&other, &verifier))
            .err()
            .map(|why| why.1);
        let as_server = runtime
            .block_on(handshake(&verifier, &other))
            .err()
            .map(|why| why.0);
        for (got, expected) in [as_client, as_server].iter().zip(expected) {
            match (got, expected) {
                (Some(got), Some(expected)) => assert!(got.contains(expected), "{version}: {got}"),
                _ => assert_eq!(got.as_deref(), expected, "{version}"),
            }
        }
    }
}

#[track_caller]
fn accepted(presented: &[&Issued], trusted: &[&Issued]) {
    assert_verdicts(presented, trusted, [None; 2]);
}

#[track_caller]
fn refused(presented: &[&Issued], trusted: &[&Issued], why: &str) {
    assert_verdicts(presented, trusted, [Some(why); 2]);
}

fn host() -> Request {
    request("host", HOST)
}

#[test]
fn only_valid_cas_count_among_those_with_one_name() {
    let [expired, old, new, future] = [(-9, -1), (-9, 1), (-1, 9), (1, 9)]
        .map(|(from, until)| request("ca", CA).days(from, until).self_signed());
    let bundle = [&expired, &future, &old, &new];
    accepted(&[&host().by(&old)], &bundle);
    accepted(&[&host().by(&new)], &bundle);
    refused(&[&host().by(&expired)], &bundle, "is after");
    refused(&[&host().by(&future)], &bundle, "is before");
    let stranger = request("ca", CA).self_signed();
    refused(
        &[&host().by(&stranger), &stranger],
        &bundle,
        "unknown authority",
    );
}

#[test]
fn an_authority_renewed_with_its_key_vouches_for_earlier_certificates() {
    let expired = request("ca", CA).days(-9, -1).self_signed();
    let renewed = request("ca", CA).key(&expired.key).self_signed();
    let with_serial = format!("{HOST} authorityKeyIdentifier=issuer:always");
    for extensions in [HOST, &with_serial] {
        let leaf = request("host", extensions);
        accepted(
            &[&leaf.clone().by(&expired), &expired],
            &[&expired, &renewed],
        );
        refused(&[&leaf.days(-9, -1).by(&expired)], &[&renewed], "is after");
    }
}

#[test]
fn a_certificate_may_have_the_subject_of_its_authority() {
    let ca = request("host", CA).self_signed();
    accepted(&[&host().by(&ca)], &[&ca]);
    refused(&[&host().self_signed()], &[&ca], "unknown authority");
    let expired = request("host", CA).days(-9, -1).self_signed();
    refused(&[&host().by(&expired)], &[&expired], "is after");
}

#[test]
fn version_1_is_good_for_clients_and_roots_but_not_for_intermediates() {
    let ca = request("ca", "").self_signed();
    let client = request("127.0.0.1", "").by(&ca);
    accepted(&[&host().by(&ca)], &[&ca]);
    assert_verdicts(&[&client], &[&ca], [None, Some("doesn't contain any SANs")]);
    refused(
        &[&host().by(&client), &client],
        &[&ca],
        "not authorized to sign",
    );
}

#[test]
fn a_pinned_certificate_vouches_for_itself_alone() {
    let ca = request("ca", CA).self_signed();
    let also_ca = request("host", &format!("{CA} {HOST}")).self_signed();
    for pinned in [host().self_signed(), host().by(&ca), also_ca] {
        accepted(&[&pinned], &[&pinned]);
        refused(&[&host().by(&ca)], &[&pinned], "unknown authority");
    }
    let expired = host().days(-9, -1).by(&ca);
    refused(&[&expired], &[&expired], "is after");
    let pinned = request("pinned", HOST).self_signed();
    refused(&[&host().by(&pinned)], &[&pinned], "not authorized to sign");
}

#[test]
fn intermediates_are_shown_in_any_order_or_trusted_themselves() {
    let root = request("root", CA).self_signed();
    let upper = request("upper", CA).by(&root);
    let lower = request("lower", CA).by(&upper);
    let leaf = host().by(&lower);
    accepted(&[&leaf, &root, &upper, &lower], &[&root]);
    accepted(&[&leaf], &[&lower]);
    refused(&[&leaf, &lower], &[&root], "unknown authority");
    let expired = request("lower", CA).key(&lower.key).days(-9, -1).by(&root);
    refused(&[&leaf, &expired], &[&root], "is after");
    accepted(&[&leaf, &expired, &lower, &upper], &[&root]);
}

#[test]
fn the_constraints_of_a_ca_are_enforced() {
    for (limit, why) in [
        (",pathlen:0", "path length"),
        (" keyUsage=digitalSignature", "not authorized to sign"),
        (" extendedKeyUsage=codeSigning", "incompatible key usage"),
        (
            " nameConstraints=permitted;IP:10.0.0.0/255.0.0.0",
            "subtree",
        ),
        (" 1.2.3.4=critical,DER:05:00", "critical extension"),
    ] {
        let root = request("root", &format!("{CA}{limit}")).self_signed();
        let middle = request("middle", CA).by(&root);
        refused(&[&host().by(&middle), &middle], &[&root], why);
        let namesake = request("middle", HOST).by(&middle);
        refused(&[&namesake, &middle], &[&root], "x509: ");
    }
    let root = request(
        "root",
        &format!("{CA} nameConstraints=permitted;DNS:a.test"),
    )
    .self_signed();
    accepted(&[&request("b.test", HOST).by(&root)], &[&root]);
}

#[test]
fn only_extended_key_usages_say_what_a_certificate_is_for() {
    let ca = request("ca", CA).self_signed();
    let wrong = Some("incompatible key usage");
    for (usage, expected) in [
        ("extendedKeyUsage=clientAuth", [None, wrong]),
        ("extendedKeyUsage=serverAuth", [wrong, None]),
        ("extendedKeyUsage=1.2.3.4", [wrong, wrong]),
        ("extendedKeyUsage=anyExtendedKeyUsage", [None, None]),
        ("keyUsage=dataEncipherment nsCertType=email", [None, None]),
    ] {
        let leaf = request("host", &format!("{HOST} {usage}")).by(&ca);
        assert_verdicts(&[&leaf], &[&ca], expected);
    }
}

#[test]
fn every_kind_of_key_serves_hosts_and_authorities() {
    let ed25519 = PKey::generate_ed25519().unwrap();
    for key in [
        rsa_key(1024),
        rsa_key(2048),
        ec_key(Nid::SECP384R1),
        ec_key(Nid::SECP521R1),
        ed25519,
    ] {
        let ca = request("ca", CA).key(&key).self_signed();
        accepted(&[&host().key(&key).by(&ca)], &[&ca]);
    }
    let weak = request("ca", CA).key(&rsa_key(512)).self_signed();
    refused(&[&host().by(&weak)], &[&weak], "too weak");
}

/// The weak digests with which this system signs. The OpenSSL of Fedora and RHEL refuses SHA-1.
fn weak_digests() -> Vec<MessageDigest> {
    let key = ec_key(Nid::X9_62_PRIME256V1);
    let signature = Signer::new(MessageDigest::sha1(), &key)
        .and_then(|mut signer| signer.sign_oneshot_to_vec(b"a probe"));
    if signature.is_err() {
        ballast_testkit::skip::report(
            "only SHA-224 was tested: OpenSSL refuses to sign with SHA-1",
        );
        return vec![MessageDigest::sha224()];
    }
    vec![MessageDigest::sha1(), MessageDigest::sha224()]
}

#[test]
fn weak_digests_are_refused_except_in_the_signature_of_a_root() {
    for digest in weak_digests() {
        let mut requests = [request("ca", CA), host()];
        for request in &mut requests {
            request.digest = digest;
        }
        let [ca, weak] = requests;
        let ca = ca.self_signed();
        accepted(&[&host().by(&ca)], &[&ca]);
        refused(&[&weak.by(&ca)], &[&ca], "insecure algorithm");
    }
}

#[test]
fn the_search_among_certificates_that_sign_each_other_ends() {
    let first = request("ca", CA).self_signed();
    let copies = [(); 20].map(|()| request("ca", CA).key(&first.key).self_signed());
    let leaf = host().by(&first);
    let presented: Vec<_> = [&leaf].into_iter().chain(&copies).collect();
    refused(&presented, &[&host().self_signed()], "limit reached");
}

#[tokio::test]
async fn a_certificate_is_of_no_use_without_its_key() {
    let own = host().self_signed();
    for version in ["TLS1.2", "TLS1.3"] {
        let (honest, _files) = member(&[&own], &[&own], version);
        let (other, _files) = member(&[&own], &[&own], version);
        let key = Arc::new(Key::new(host().key).unwrap());
        let chain = vec![own.certificate.to_der().unwrap().into()];
        let pair = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        {
            let mut current = other.current.lock();
            let loaded = Arc::get_mut(&mut current).unwrap();
            Arc::make_mut(&mut loaded.client).client_auth_cert_resolver = pair.clone();
            let server = &mut loaded.server.as_mut().unwrap().without_p384;
            Arc::make_mut(server).cert_resolver = pair;
        }
        let expected = "tls: invalid signature by the certificate";
        assert_eq!(handshake(&other, &honest).await.unwrap_err().1, expected);
        assert_eq!(handshake(&honest, &other).await.unwrap_err().0, expected);
    }
}

#[test]
fn keys_are_read_in_pkcs_1_pkcs_8_and_sec_1_whatever_their_label() {
    let (rsa, ec) = (rsa_key(1024), ec_key(Nid::SECP521R1));
    for (key, written) in [
        (&rsa, rsa.rsa().unwrap().private_key_to_pem()),
        (&rsa, rsa.private_key_to_pem_pkcs8()),
        (&ec, ec.ec_key().unwrap().private_key_to_pem()),
        (&ec, ec.private_key_to_pem_pkcs8()),
    ] {
        let text = String::from_utf8(written.unwrap()).unwrap();
        let unlabelled = text.replace("RSA ", "").replace("EC ", "");
        let mislabelled = unlabelled.replace(" PRIVATE", " RSA PRIVATE");
        let after_curve = format!(
            "-----BEGIN EC PARAMETERS-----\nBgUrgQQAIw==\n-----END EC PARAMETERS-----\n{text}"
        );
        for text in [text, unlabelled, mislabelled, after_curve] {
            assert!(pem::private_key(text.as_bytes()).unwrap().public_eq(key));
        }
    }
    let cipher = Cipher::aes_128_cbc();
    for (written, expected) in [
        (
            rsa.private_key_to_pem_pkcs8_passphrase(cipher, b"word"),
            "passphrase",
        ),
        (
            rsa.rsa()
                .unwrap()
                .private_key_to_pem_passphrase(cipher, b"word"),
            "passphrase",
        ),
        (rsa.private_key_to_der(), "it has no BEGIN line"),
        (rsa.public_key_to_pem(), "of type PUBLIC KEY"),
    ] {
        let why = pem::private_key(&written.unwrap()).unwrap_err();
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn a_bundle_is_read_whole_however_it_was_saved_and_joined() {
    let one = String::from_utf8(pem_of(&[&host().self_signed()])).unwrap();
    let utf16 = format!("\u{feff}{one}{one}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let texts = [
        format!("\u{feff}{one}\u{feff}{one}"),
        one.repeat(2).replace('\n', "\r\n"),
        one.repeat(2).replace('\n', " \n  "),
        one.trim_end().repeat(2),
        format!("{one}# {}\n{one}", one.replace('\n', "\n# ")),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(pem::certificates(&bytes).unwrap().len(), 2);
    }
    let cut = format!("{one}{}", &one[..200]);
    let why = pem::certificates(cut.as_bytes()).unwrap_err();
    assert!(why.contains("damaged at certificate 2"), "{why}");
}
