//! Steps that change a store's certificates, authority and transport. Handshakes check the result.

use std::fs;

use anyhow::{Result, ensure};
use ballast_e2e::host::pki::Pki;
use tonic::transport::ClientTlsConfig;

use super::data;
use super::store::{Credentials, Store};
use super::world::{is, until};

/// Covers the 10 to 15 s that the kubelet takes to update the writer's Secret.
const OVERLAP: &str = "overlapSeconds: 20";
pub(crate) const OWN_SECRETS: &str = "secrets: {member: ballast-member, operator: ballast-operator, \
    backup: ballast-backup, client: application}";

fn read(store: &Store<'_>, tls: Option<ClientTlsConfig>) -> Result<()> {
    data::range(store, store.connect_with(tls)?, "absent", 0).map(drop)
}

pub(crate) fn reissue(store: &Store<'_>) -> Result<()> {
    let containers = store.containers()?;
    let tls = store
        .tls(&store.credentials("client")?)
        .domain_name("store.test");
    ensure!(
        read(store, Some(tls.clone())).is_err(),
        "the name is valid already"
    );
    store.change("tls: {extraNames: [store.test]}")?;
    // The Service picks a member for each connection.
    until("the members serve the new name", || {
        (0..20).try_for_each(|_| read(store, Some(tls.clone())))
    })?;
    ensure!(store.containers()? == containers, "a member restarted");
    Ok(())
}

pub(crate) fn rotate_authority(store: &Store<'_>) -> Result<()> {
    change_authority(store, "authorityGeneration: 2")
}

fn change_authority(store: &Store<'_>, field: &str) -> Result<()> {
    let (containers, old) = (store.containers()?, store.credentials("client")?);
    store.change(&format!("tls: {{{field}, {OVERLAP}}}"))?;
    let new = store.credentials("client")?;
    ensure!(
        !new.authority.contains(old.authority.trim()),
        "clients still trust the old authority"
    );
    read(store, Some(store.tls(&new)))?;
    let outdated = store.tls(&Credentials {
        authority: new.authority,
        ..old
    });
    until("the members refuse the old certificate", || {
        ensure!((0..20).all(|_| read(store, Some(outdated.clone())).is_err()));
        Ok(())
    })?;
    ensure!(store.containers()? == containers, "a member restarted");
    Ok(())
}

pub(crate) fn enable(store: &Store<'_>) -> Result<()> {
    store.change("tls: {mode: Enabled}")?;
    read(store, None)?;
    read(store, Some(store.tls(&store.credentials("client")?)))
}

pub(crate) fn refuse_plaintext(store: &Store<'_>) -> Result<()> {
    store.change("tls: {mode: Enabled, plaintext: Refused}")?;
    ensure!(is(&store.status()?, "Encrypted"));
    ensure!(read(store, None).is_err(), "plain text is still served");
    Ok(())
}

pub(crate) fn own_secrets(store: &Store<'_>) -> Result<()> {
    store.change("tls: {mode: Enabled}")?;
    let folder = tempfile::tempdir()?;
    let pki = Pki::create(folder.path())?;
    let [members, service] =
        ["*.store", "store-client"].map(|host| format!("{host}.{}.svc", store.namespace));
    let names = [
        "ballast-member",
        "ballast-operator",
        "ballast-backup",
        "application",
    ];
    pki.server(names[0], &[&members, &service])?;
    names[1..]
        .iter()
        .try_for_each(|name| pki.client(name, name, &[]))?;
    for name in names {
        store.kubectl(&format!(
            "create secret generic {name} \
             --from-file={0}/ca.crt,tls.crt={0}/{name}.crt,tls.key={0}/{name}.key",
            folder.path().display()
        ))?;
    }
    change_authority(store, OWN_SECRETS)?;
    ensure!(
        store.credentials("client")?.certificate
            == fs::read_to_string(pki.file("application.crt"))?
    );
    store.change("backup: {storage: {pvc: {size: 1Gi}}}")?;
    data::back_up(store).map(drop)
}
