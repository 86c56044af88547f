//! `--client-crl-file` and `--peer-crl-file`.

use std::fs;

use ballast_testkit::wait::eventually;
use rcgen::{
    CertificateRevocationList, CertificateRevocationListParams, KeyIdMethod, RevokedCertParams,
    date_time_ymd,
};
use rustls::version::TLS12;

use super::{https, issued};
use crate::authority::Authority;

impl Authority {
    /// A list that revokes the named certificates. Its next update is long overdue.
    pub(crate) fn revoke(&self, names: &[&str]) -> CertificateRevocationList {
        let entry = |name| {
            let pem = fs::read(self.file(&format!("{name}.crt"))).unwrap();
            let serial = openssl::x509::X509::from_pem(&pem)
                .unwrap()
                .serial_number()
                .to_bn();
            RevokedCertParams {
                serial_number: serial.unwrap().to_vec().into(),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 1, 2),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: names.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap()
    }
}

#[tokio::test]
async fn revoked_certificates_are_rejected_from_the_next_handshake_on() {
    let authority = issued();
    let [client_list, peer_list] = ["client.crl", "peer.crl"].map(|name| authority.file(name));
    let (nobody, client) = (authority.revoke(&[]), authority.revoke(&["client"]));
    fs::write(&client_list, nobody.der()).unwrap();
    fs::write(&peer_list, client.der()).unwrap();
    let server = authority.start(&https(&[
        "--trusted-ca-file={ca}/ca.crt",
        "--client-crl-file={ca}/client.crl",
        "--listen-peer-urls=https://127.0.0.1:{peer_port}",
        "--peer-cert-file={ca}/server.crt",
        "--peer-key-file={ca}/server.key",
        "--peer-trusted-ca-file={ca}/ca.crt",
        "--peer-crl-file={ca}/peer.crl",
    ]));
    let accepted = async |name| {
        let client = authority.client_with(Some(name), &[], &[&TLS12]);
        [
            client.get(server.port, "/version").await.is_ok(),
            client.get(server.peer_port, "/version").await.is_ok(),
        ]
    };
    assert_eq!(accepted("client").await, [true, false]);

    let bundle = format!("\u{feff}{}{}", nobody.pem().unwrap(), client.pem().unwrap());
    fs::write(&client_list, bundle.replace('\n', "\r\n")).unwrap();
    // A half-written file leaves the previous list in force.
    fs::write(&peer_list, &client.der()[..50]).unwrap();
    assert_eq!(accepted("client").await, [false, false]);
    assert_eq!(accepted("server").await, [true, true]);
    eventually("the causes are logged", || async {
        let log = server.log();
        (log.contains(" revoked") && log.contains("peer.crl contains no revocation list"))
            .then_some(())
    })
    .await;
}
