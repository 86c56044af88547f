//! Derives the URLs that a member advertises, and the address that it dials peers from.
//!
//! etcd: UpdateDefaultClusterFromName and InferLocalAddr in server/embed/config.go.

use std::net::{IpAddr, SocketAddr};

use super::flags::{self, Flag};
use super::initial_cluster::{self, InitialCluster};
use super::values::Values;
use super::{default_route, discovery};
use crate::transport::net::url::Url;

const CLIENTS: &Flag = flags::ADVERTISE_CLIENT_URLS;
const PEERS: &Flag = flags::INITIAL_ADVERTISE_PEER_URLS;

/// `--advertise-client-urls` of a member that listens on `listen`.
pub(super) fn to_clients(
    values: &Values,
    listen: &[Url],
    warnings: &mut Vec<String>,
) -> Result<Vec<Url>, String> {
    // As in etcd, a configuration file is exempt from this check.
    if values.from_file.is_none()
        && values.is_given(flags::LISTEN_CLIENT_URLS)
        && !values.is_given(CLIENTS)
    {
        return Err(format!(
            "--{} is required when --listen-client-urls is set explicitly",
            CLIENTS.name
        ));
    }
    let given = given(values, CLIENTS)?;
    Ok(on_default_route(CLIENTS, &given, listen, warnings).unwrap_or(given))
}

/// `--initial-advertise-peer-urls`, and `--initial-cluster`, whose default follows from them.
pub(super) fn to_peers(
    values: &Values,
    listen: &[Url],
    warnings: &mut Vec<String>,
) -> Result<InitialCluster, String> {
    let name = values.text(flags::NAME);
    let mut text = values.text(flags::INITIAL_CLUSTER).to_owned();
    let is_default = text == flags::INITIAL_CLUSTER.default;
    let given = given(values, PEERS)?;
    // If `--initial-cluster` lists the same URL, replacing it here would cause a mismatch.
    let is_repeated = !is_default
        && initial_cluster::parse(&text).is_ok_and(|members| members.get(name) == Some(&given));
    let routed = if is_repeated {
        None
    } else {
        on_default_route(PEERS, &given, listen, warnings)
    };
    let is_alone = is_default && (name != flags::NAME.default || routed.is_some());
    let advertised = routed.unwrap_or(given);
    if is_alone || discovery::is_requested(values) {
        let parts = advertised.iter().map(|url| format!("{name}={url}"));
        text = parts.collect::<Vec<_>>().join(",");
    }
    Ok(InitialCluster {
        text,
        own_name: name.to_owned(),
        advertised,
        is_new: values.text(flags::INITIAL_CLUSTER_STATE) == "new",
    })
}

/// For the gate `SetMemberLocalAddr`: the first advertised address that other machines can reach.
pub(super) fn local_address(advertised: &[Url], warnings: &mut Vec<String>) -> Option<IpAddr> {
    let mut addresses = advertised.iter().filter_map(|url| url.host()?.parse().ok());
    let found = addresses.find(|at: &IpAddr| !at.is_loopback() && !at.is_unspecified());
    if found.is_none() {
        warnings.push(format!(
            "unable to set a member local address due to lack of suitable local addresses in --{}",
            PEERS.name
        ));
    }
    found
}

fn given(values: &Values, flag: &Flag) -> Result<Vec<Url>, String> {
    let urls = Url::parse_list(match values.text(flag) {
        "" => flag.default,
        text => text,
    })?;
    let name = flag.name;
    match urls.iter().find(|url| url.host() == Some("")) {
        Some(url) => Err(format!(
            "--{name} \"{url}\" must be \"host:port\" (unexpected empty host ({url}))"
        )),
        None => Ok(urls),
    }
}

/// If the member listens on all addresses but advertises the default URL on localhost, returns a
/// URL with the address of the default route.
fn on_default_route(
    flag: &Flag,
    given: &[Url],
    listen: &[Url],
    warnings: &mut Vec<String>,
) -> Option<Vec<Url>> {
    let listen = listen.first().filter(|url| url.host() == Some("0.0.0.0"))?;
    if !matches!(given, [only] if only.as_str() == flag.default) {
        return None;
    }
    let name = flag.name;
    match default_route::address() {
        Ok(address) => {
            let url = format!("http://{}", SocketAddr::new(address, listen.port()?));
            warnings.push(format!(
                "detected default host for advertise: --{name}={url}"
            ));
            Url::parse_list(&url).ok()
        }
        Err(error) => {
            warnings.push(format!(
                "failed to detect default host for --{name}: {error}"
            ));
            None
        }
    }
}
