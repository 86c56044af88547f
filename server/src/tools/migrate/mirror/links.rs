//! Tries the links that a new member of Ballast will need, while the old store still serves.
//!
//! etcd's members share whichever connections either of them can open, so etcd hides a link that
//! works in one direction only. A member of Ballast needs both directions.
//!
//! The old members stand in for the new ones that will run on their machines. Only the direction
//! from this machine can be tried, and the result says so.
//!
//! Promises: a peer port is asked for nothing but its version.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use ballast_api::etcdserverpb::Member;
use futures::future::join_all;
use tokio::time::sleep;

use super::survey::{self, Survey};
use crate::client::{Connection, Endpoints};
use crate::config::Config;
use crate::consensus::peer::explain::Link;
use crate::tools::migrate::rehearsal::Server;
use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;

/// The time for a connection and its handshake.
const PATIENCE: Duration = Duration::from_secs(5);
/// A peer may ask a slow name server before it rejects an address.
const ANSWER_PATIENCE: Duration = Duration::from_secs(15);
/// A link that fails is tried once more after this time, because its member may be restarting.
const SECOND_TRY_AFTER: Duration = Duration::from_secs(1);
/// The old members have another CA than the new one, so they cannot stand in for its peers.
const OTHER_AUTHORITY: &str = "certificate signed by unknown authority";

/// The member that is to run on this machine.
#[derive(Clone, Copy)]
pub(crate) struct NewMember<'a> {
    pub(crate) name: &'a str,
    pub(crate) peer_urls: &'a [String],
    /// None if the user has not said how it is started.
    pub(crate) server: Option<&'a Server>,
}

/// What became of the connections to one old member.
enum Trial {
    Accepted,
    /// The port is open, but the new member's certificate could not be tried there.
    Open,
    Failed(String),
}

/// Fails if the new member could not connect to an old one that runs. Otherwise says what was
/// tried, and what could not be.
pub(crate) async fn check(
    new: NewMember<'_>,
    source: &Connection,
    endpoints: &Endpoints,
) -> Result<String> {
    let others = future_peers(new, survey::members(source).await?);
    if others.is_empty() {
        return Ok(format!(
            "not checked: whether {} and the members that join it can connect to each other, in \
             both directions",
            new.name
        ));
    }

    // Without the server's settings, the ports are still tried.
    let bare_dial = Dial {
        ping_timeout: ANSWER_PATIENCE,
        ..Dial::new(None, PATIENCE)
    };
    let dial = new
        .server
        .and_then(|server| dial_of(server, &bare_dial).ok());
    let dial = dial.unwrap_or(bare_dial);
    let trials = join_all(others.iter().map(|member| try_twice(member, &dial))).await;

    // A member that is down says nothing about the link to its machine.
    let mut running = Vec::new();
    if trials.iter().any(|trial| matches!(trial, Trial::Failed(_))) {
        let survey = Survey::take(endpoints).await;
        running.extend(survey.answers().map(|answer| answer.id));
    }

    let mut findings = Findings::default();
    for ((id, name), trial) in survey::named(&others).into_iter().zip(trials) {
        findings.add(new.name, name, trial, running.contains(&id));
    }
    ensure!(
        findings.faults.is_empty(),
        "etcd can serve over a link that works in one direction only, but Ballast cannot: {}",
        findings.faults.join(". ")
    );
    Ok(findings.describe(new))
}

/// The trials, sorted by what they mean. The lists of old members hold their names.
#[derive(Default)]
struct Findings {
    all: Vec<String>,
    reached: Vec<String>,
    /// Those of `reached` that have not seen the new member's certificate.
    without_certificate: Vec<String>,
    /// A description of each link that failed while its member was down.
    down: Vec<String>,
    faults: Vec<String>,
}

impl Findings {
    fn add(&mut self, own_name: &str, name: String, trial: Trial, is_running: bool) {
        match trial {
            Trial::Accepted => self.reached.push(name.clone()),
            Trial::Open => {
                self.reached.push(name.clone());
                self.without_certificate.push(name.clone());
            }
            Trial::Failed(why) if is_running => self.faults.push(fault(own_name, &name, &why)),
            Trial::Failed(why) => {
                let link = format!("the link to {name}, which seems to be down ({why})");
                self.down.push(link);
            }
        }
        self.all.push(name);
    }

    fn describe(self, new: NewMember<'_>) -> String {
        let mut unchecked = self.down;
        if !self.without_certificate.is_empty() {
            let names = self.without_certificate.join(", ");
            unchecked.push(format!("whether its peer certificate passes at {names}"));
        }
        let (names, own_urls) = (self.all.join(", "), new.peer_urls.join(","));
        unchecked.push(format!("whether {names} can connect to {own_urls}"));
        let unchecked = format!("not checked: {}", unchecked.join(", and "));

        if self.reached.is_empty() {
            return unchecked;
        }
        let reached = self.reached.join(", ");
        format!("{} can connect to {reached}; {unchecked}", new.name)
    }
}

/// The old members on whose machines the new member's peers will run. There are none if the store
/// has a single member, whose peer URL may well be out of date, or if it moves to other machines.
fn future_peers(new: NewMember<'_>, mut old: Vec<Member>) -> Vec<Member> {
    let own_urls = parse(new.peer_urls);
    let is_on_this_host = |url: &Url| own_urls.iter().any(|own| own.host() == url.host());
    let mut old_urls = old.iter().flat_map(|member| parse(&member.peer_ur_ls));
    if old.len() == 1 || !old_urls.any(|url| is_on_this_host(&url)) {
        return Vec::new();
    }

    let is_replaced = |member: &Member| {
        let mut urls = member.peer_ur_ls.iter();
        member.name == new.name || urls.any(|url| new.peer_urls.contains(url))
    };
    old.retain(|member| !is_replaced(member));
    old
}

fn parse(urls: &[String]) -> Vec<Url> {
    urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}

/// Adds the certificate and the source address with which the server will connect.
fn dial_of(server: &Server, bare: &Dial) -> Result<Dial> {
    let mut args = server.args.clone();
    if let Some(file) = server.settings()?.config_path() {
        args.push(format!("--config-file={}", file.display()));
    }
    let variables = server.variables.iter();
    let variables: Vec<_> = variables
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let config = Config::load(&args, &variables).map_err(|why| anyhow!("{why}"))?;

    let mut options = config.peer_tls;
    for file in [
        &mut options.cert_file,
        &mut options.key_file,
        &mut options.client_cert_file,
        &mut options.client_key_file,
        &mut options.trusted_ca_file,
        &mut options.crl_file,
    ] {
        *file = file.take().map(|path| server.working_dir.join(path));
    }

    // With --peer-auto-tls there is no file yet, and nobody verifies one.
    let mut dial = bare.clone().bound_to(config.peer_local_address);
    if options.cert_file.is_some() {
        dial.tls = Some(Tls::load(options, &config.data_dir, &[])?);
    }
    Ok(dial)
}

async fn try_twice(member: &Member, dial: &Dial) -> Trial {
    match try_member(member, dial).await {
        Trial::Failed(_) => sleep(SECOND_TRY_AFTER).await,
        passed => return passed,
    }
    try_member(member, dial).await
}

/// One of a member's URLs is enough.
async fn try_member(member: &Member, dial: &Dial) -> Trial {
    let mut failures = Vec::new();
    for url in parse(&member.peer_ur_ls) {
        match try_url(&url, dial).await {
            Trial::Failed(why) => failures.push(why),
            passed => return passed,
        }
    }
    Trial::Failed(failures.join("; "))
}

async fn try_url(url: &Url, dial: &Dial) -> Trial {
    if url.is_secure() && dial.tls.is_some() {
        let tried = channel::try_peer_port(url, dial).await;
        return match tried.map_err(|error| error.to_string()) {
            Ok(()) => Trial::Accepted,
            Err(why) if why.contains(OTHER_AUTHORITY) => Trial::Open,
            Err(why) => Trial::Failed(why),
        };
    }

    let has_certificates = url.is_secure() || dial.tls.is_some();
    let without_tls = Dial {
        tls: None,
        ..dial.clone()
    };
    match channel::connect(&url.without_tls(), &without_tls).await {
        Ok(_) if has_certificates => Trial::Open,
        Ok(_) => Trial::Accepted,
        Err(error) => Trial::Failed(error.to_string()),
    }
}

fn fault(from: &str, to: &str, why: &str) -> String {
    let mut remedy = Link { from, to }.remedy(why).unwrap_or_else(|| {
        format!("let {from}'s machine through the firewall before {to}'s peer port")
    });
    if why.contains(channel::CLOSED_AT_ONCE) {
        remedy += " (under etcd 3.5, which refuses that flag, set ETCD_FEATURE_GATES)";
    }
    format!("{from} cannot connect to {to}: {why}; {remedy}")
}
