//! Tests which certificates of a bucket are trusted, with a relay that speaks TLS in front of it.

use std::fs;
use std::sync::Arc;

use ballast_archive::clock;
use ballast_testkit::s3::FakeS3;
use openssl::asn1::Asn1Time;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::x509::{X509, X509Extension, X509Name};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::bucket::{Bucket, S3_URL};

const CA: &str = "basicConstraints=critical,CA:TRUE";
const NO_CA: &str = "basicConstraints=CA:FALSE";
const HOST: &str = "subjectAltName=IP:127.0.0.1";
const UNTRUSTED: &str = "its own certificate, into the file that AWS_CA_BUNDLE names";
const WRONG_NAME: &str = "must be one of the certificate's names";
const WRONG_DATE: &str = "check the clock, and renew";

struct Issued {
    certificate: X509,
    key: PKey<Private>,
}

fn issue(name: &str, extensions: &[&str], issuer: Option<&Issued>) -> Issued {
    issue_on(-1, name, extensions, issuer)
}

/// Valid for two days from `day`, of which today is 0. Without extensions it has version 1.
fn issue_on(day: i64, name: &str, extensions: &[&str], issuer: Option<&Issued>) -> Issued {
    let curve = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1).unwrap();
    let key = PKey::from_ec_key(EcKey::generate(&curve).unwrap()).unwrap();
    let mut subject = X509Name::builder().unwrap();
    subject.append_entry_by_text("CN", name).unwrap();
    let subject = subject.build();
    let date = |day: i64| Asn1Time::from_unix(clock::now().as_second() + day * 86_400).unwrap();

    let mut draft = X509::builder().unwrap();
    draft.set_pubkey(&key).unwrap();
    draft.set_subject_name(&subject).unwrap();
    draft.set_not_before(&date(day)).unwrap();
    draft.set_not_after(&date(day + 2)).unwrap();
    for extension in extensions {
        let (name, value) = extension.split_once('=').unwrap();
        #[expect(deprecated, reason = "it takes the notation of `openssl req -addext`")]
        let extension = X509Extension::new(None, None, name, value).unwrap();
        draft.set_version(2).unwrap();
        draft.append_extension(extension).unwrap();
    }

    let (issuer_name, issuer_key) = match issuer {
        Some(issuer) => (issuer.certificate.subject_name(), &issuer.key),
        None => (&*subject, &key),
    };
    draft.set_issuer_name(issuer_name).unwrap();
    draft.sign(issuer_key, MessageDigest::sha256()).unwrap();
    let certificate = draft.build();
    Issued { certificate, key }
}

fn acceptor(chain: &[&Issued], version: &'static SupportedProtocolVersion) -> TlsAcceptor {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::Pkcs8(chain[0].key.private_key_to_pkcs8().unwrap().into());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let chain = chain
        .iter()
        .map(|link| link.certificate.to_der().unwrap().into());
    let identity = SingleCertAndKey::from(CertifiedKey::new(chain.collect(), key));

    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(identity));
    Arc::new(config).into()
}

/// Lists a bucket behind `acceptor`, with `named` in the file of `variable`.
async fn list(acceptor: TlsAcceptor, variable: &str, named: &Issued) -> Result<(), String> {
    list_with_file(acceptor, variable, &named.certificate.to_pem().unwrap()).await
}

async fn list_with_file(acceptor: TlsAcceptor, variable: &str, pem: &[u8]) -> Result<(), String> {
    let service = FakeS3::start();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay = async {
        while let Ok((connection, _)) = listener.accept().await {
            if let Ok(mut client) = acceptor.accept(connection).await {
                let address = &service.endpoint["http://".len()..];
                let mut server = TcpStream::connect(address).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }
        }
    };

    let bucket = Bucket::at(&format!("https://{}", listener.local_addr().unwrap()));
    fs::write(bucket.path("ca.crt"), pem).unwrap();
    let mut command =
        tokio::process::Command::from(bucket.command(&format!("archive list {S3_URL}")));
    let output = tokio::select! {
        output = command.env(variable, "ca.crt").output() => output.unwrap(),
        () = relay => panic!("the relay has stopped"),
    };
    if output.status.success() {
        return Ok(());
    }
    assert!(service.state().requests.is_empty(), "{output:?}");
    Err(String::from_utf8(output.stderr).unwrap())
}

#[tokio::test]
async fn a_named_certificate_is_trusted_wherever_it_stands_in_the_chain() {
    let root = &issue("root", &[CA], None);
    let middle = &issue("middle", &[CA], Some(root));
    let leaf = &issue("leaf", &[NO_CA, HOST], Some(middle));
    let own = &issue("own", &[CA, HOST], None);
    let marked = &issue("marked", &[CA, HOST], Some(middle));
    let old = &issue("127.0.0.1", &[], Some(root));
    let limited = &issue(
        "limited",
        &[CA, "nameConstraints=permitted;IP:127.0.0.0/255.0.0.0"],
        None,
    );
    let within = &issue("within", &[HOST], Some(limited));

    for (what, chain, named) in [
        ("the root", &[leaf, middle][..], root),
        ("the intermediate", &[leaf], middle),
        ("the leaf", &[leaf, middle], leaf),
        ("a self-signed CA", &[own], own),
        ("a leaf that is a CA", &[marked, middle, root], root),
        ("version 1", &[old], root),
        ("name constraints", &[within], limited),
    ] {
        for (version, variable) in [(&TLS13, "AWS_CA_BUNDLE"), (&TLS12, "SSL_CERT_FILE")] {
            let listed = list(acceptor(chain, version), variable, named).await;
            assert_eq!(listed, Ok(()), "{what} in {variable}");
        }
    }
}

#[tokio::test]
async fn a_certificate_that_was_joined_without_a_newline_is_trusted() {
    let (other, own) = (issue("other", &[CA], None), issue("own", &[CA, HOST], None));
    let [first, second] = [&other, &own].map(|issued| issued.certificate.to_pem().unwrap());
    let joined = [first.trim_ascii_end(), &second].concat();

    let listed = list_with_file(acceptor(&[&own], &TLS13), "AWS_CA_BUNDLE", &joined).await;
    assert_eq!(listed, Ok(()));
}

#[tokio::test]
async fn a_named_certificate_still_needs_its_name_its_dates_and_its_purpose() {
    let elsewhere = "subjectAltName=DNS:s3.test";
    for (own, advice) in [
        (issue("127.0.0.1", &[CA, elsewhere], None), WRONG_NAME),
        (issue("s3.test", &[CA], None), WRONG_NAME),
        (issue("*.0.0.1", &[CA], None), WRONG_NAME),
        (issue_on(-3, "past", &[CA, HOST], None), WRONG_DATE),
        (issue_on(1, "future", &[CA, HOST], None), WRONG_DATE),
        (
            issue("client", &[HOST, "extendedKeyUsage=clientAuth"], None),
            "server authentication",
        ),
    ] {
        let listed = list(acceptor(&[&own], &TLS13), "AWS_CA_BUNDLE", &own).await;
        assert!(
            listed.as_ref().is_err_and(|error| error.contains(advice)),
            "{advice}: {listed:?}"
        );
    }
}

#[tokio::test]
async fn an_issuer_must_be_the_named_one_and_entitled_to_sign() {
    let root = &issue("root", &["basicConstraints=CA:TRUE,pathlen:0"], None);
    let expired = &issue_on(-3, "expired", &[CA], None);
    let plain = &issue("plain", &[NO_CA], Some(root));
    let limited = &issue(
        "limited",
        &[CA, "nameConstraints=permitted;IP:10.0.0.0/255.0.0.0"],
        None,
    );

    for (what, issuer, named, mark, advice) in [
        (
            "a namesake",
            &issue("root", &[CA], None),
            root,
            CA,
            UNTRUSTED,
        ),
        (
            "too deep",
            &issue("middle", &[CA], Some(root)),
            root,
            CA,
            UNTRUSTED,
        ),
        ("no CA", plain, root, NO_CA, UNTRUSTED),
        ("named, but no CA", plain, plain, NO_CA, UNTRUSTED),
        ("name constraints", limited, limited, NO_CA, UNTRUSTED),
        ("expired", expired, expired, NO_CA, WRONG_DATE),
    ] {
        let leaf = &issue("leaf", &[mark, HOST], Some(issuer));
        let listed = list(acceptor(&[leaf, issuer], &TLS13), "AWS_CA_BUNDLE", named).await;
        assert!(
            listed.as_ref().is_err_and(|error| error.contains(advice)),
            "{what}: {listed:?}"
        );
    }
}

#[tokio::test]
async fn a_service_must_have_the_key_of_the_named_certificate() {
    let mut own = issue("own", &[CA, HOST], None);
    own.key = issue("other", &[], None).key;
    for version in [&TLS12, &TLS13] {
        let listed = list(acceptor(&[&own], version), "AWS_CA_BUNDLE", &own).await;
        assert!(listed.unwrap_err().contains("BadSignature"));
    }
}
