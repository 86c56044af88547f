//! Issues the certificates and kubeconfigs of one test cluster.
//!
//! There is a cluster CA, a second CA for the API aggregation layer, and a certificate for each
//! component.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use serde_json::json;

/// A directory of PEM files: `<name>.crt` and `<name>.key` for each certificate.
pub struct Pki {
    folder: PathBuf,
}

/// A key and its certificate, in PEM.
struct Identity {
    certificate: String,
    key: String,
}

impl Pki {
    /// Creates the CA and writes `ca.crt` and `ca.key`.
    pub fn create(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)?;
        let authority = authority("ballast-e2e")?;
        write_private(&folder.join("ca.key"), &authority.key().serialize_pem())?;
        fs::write(folder.join("ca.crt"), authority.pem())?;
        Ok(Self {
            folder: folder.to_path_buf(),
        })
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Opens the files that an earlier run wrote.
    pub fn open(folder: &Path) -> Self {
        Self {
            folder: folder.to_path_buf(),
        }
    }

    /// Issues a client certificate for a Kubernetes user and its groups.
    pub fn client(&self, name: &str, user: &str, groups: &[&str]) -> Result<()> {
        self.write(name, &issue(&self.authority()?, user, groups, &[])?)
    }

    /// Issues a server certificate for these host names and addresses.
    pub fn server(&self, name: &str, names: &[&str]) -> Result<()> {
        self.write(name, &issue(&self.authority()?, name, &[], names)?)
    }

    /// A kubeconfig that embeds the client certificate `name` and its key.
    pub fn kubeconfig(&self, name: &str, server: &str) -> Result<String> {
        let read = |name: String| {
            fs::read(self.file(&name))
                .map(|bytes| STANDARD.encode(bytes))
                .context(name)
        };
        let (certificate, key) = (read(format!("{name}.crt"))?, read(format!("{name}.key"))?);
        Ok(kubeconfig(
            server,
            &read("ca.crt".to_owned())?,
            &certificate,
            &key,
        ))
    }

    fn authority(&self) -> Result<Issuer<'static, KeyPair>> {
        let key = KeyPair::from_pem(&fs::read_to_string(self.file("ca.key"))?)?;
        let certificate = fs::read_to_string(self.file("ca.crt"))?;
        Issuer::from_ca_cert_pem(&certificate, key).context("reading the CA")
    }

    /// Writes the aggregation layer's CA and client certificate, and the key pair that signs
    /// ServiceAccount tokens: `front-proxy-ca.crt`, `front-proxy.{crt,key}`, `sa.{pub,key}`.
    pub fn api_server_extras(&self) -> Result<()> {
        let front = authority("ballast-e2e-front-proxy")?;
        fs::write(self.file("front-proxy-ca.crt"), front.pem())?;
        self.write("front-proxy", &issue(&front, "front-proxy", &[], &[])?)?;
        let tokens = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        write_private(&self.file("sa.key"), &tokens.serialize_pem())?;
        fs::write(self.file("sa.pub"), tokens.public_key_pem())?;
        Ok(())
    }

    fn write(&self, name: &str, identity: &Identity) -> Result<()> {
        fs::write(self.file(&format!("{name}.crt")), &identity.certificate)?;
        write_private(&self.file(&format!("{name}.key")), &identity.key)
    }
}

/// Returns JSON, which every client accepts as YAML.
fn kubeconfig(server: &str, authority: &str, certificate: &str, key: &str) -> String {
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "ballast",
            "cluster": { "server": server, "certificate-authority-data": authority },
        }],
        "users": [{
            "name": "ballast",
            "user": { "client-certificate-data": certificate, "client-key-data": key },
        }],
        "contexts": [{ "name": "ballast", "context": { "cluster": "ballast", "user": "ballast" } }],
        "current-context": "ballast",
    })
    .to_string()
}

fn authority(name: &str) -> Result<CertifiedIssuer<'static, KeyPair>> {
    let mut params = params(name, &[], &[])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )
    .context("creating a CA")
}

fn issue(
    authority: &Issuer<'static, KeyPair>,
    user: &str,
    groups: &[&str],
    names: &[&str],
) -> Result<Identity> {
    let mut params = params(user, groups, names)?;
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    // Python refuses a certificate that does not name its authority's key.
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params
        .signed_by(&key, authority)
        .context("signing a certificate")?;
    Ok(Identity {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

fn params(user: &str, groups: &[&str], names: &[&str]) -> Result<CertificateParams> {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, user);
    for group in groups {
        params
            .distinguished_name
            .push(DnType::OrganizationName, *group);
    }
    // Fixed dates: certificates of a cluster that lives for hours need no renewal.
    params.not_before = date_time_ymd(2024, 1, 1);
    params.not_after = date_time_ymd(2099, 1, 1);
    Ok(params)
}

fn write_private(path: &Path, text: &str) -> Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .with_context(|| path.display().to_string())?;
    Ok(file.write_all(text.as_bytes())?)
}
