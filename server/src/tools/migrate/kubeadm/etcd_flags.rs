//! Fits the flags of a member that goes back to the release of etcd that its image names.
//!
//! Ballast takes the flags of all releases, and kubeadm writes those of the newest for it. So the
//! manifest may have any of them. A tag that names no release, such as `latest`, is left to the
//! rehearsal.

use anyhow::{Result, bail, ensure};

use super::manifest::Manifest;
use crate::config::flags::{
    AUTO_COMPACTION_RETENTION, BACKEND_BBOLT_FREELIST_TYPE, FEATURE_GATES, FLAGS, Form, is_own,
};
use crate::config::retired_flags::{Fate, RETIRED, Retired};
use crate::config::units::in_etcd_form;
use crate::runtime::version::Version;

/// The first release of etcd with feature gates, and with today's names for its experimental flags.
const WITH_NEW_NAMES: Version = Version { major: 3, minor: 6 };
/// The first release of etcd that has none of the [`Retired`] flags.
const WITHOUT_RETIRED_FLAGS: Version = Version { major: 3, minor: 7 };

fn release(manifest: &Manifest) -> Option<Version> {
    let (_, tag) = manifest.image().rsplit_once("/etcd:")?;
    Version::parse(tag.trim_start_matches('v').split(['-', '@']).next()?)
}

/// Rewrites the sizes and durations that only Ballast takes, such as `8GiB` and `7d`.
pub(super) fn rewrite_units(manifest: &mut Manifest) {
    let current = FLAGS.iter().map(|flag| (flag.name, flag.form));
    let retired = RETIRED.iter().map(|retired| (retired.name, retired.form()));
    // A bare retention is no duration, and so it stays.
    let retention = (AUTO_COMPACTION_RETENTION.name, Form::Duration);

    for (name, form) in current.chain(retired).chain([retention]) {
        if !is_own(name)
            && let Some(value) = manifest.setting(name)
            && let Ok(rewritten) = in_etcd_form(form, &value)
            && rewritten != value
        {
            manifest.set(name, Some(&rewritten));
        }
    }
}

/// Gives settings the names that they have in etcd 3.5, if the image is of that release.
pub(super) fn rename_for_release(manifest: &mut Manifest) {
    if release(manifest).is_none_or(|release| release >= WITH_NEW_NAMES) {
        return;
    }

    let listed = manifest.setting(FEATURE_GATES.name).unwrap_or_default();
    let mut gates: Vec<_> = listed.split(',').map(str::trim).collect();
    for retired in RETIRED {
        let value = match retired.fate {
            // This flag alone has had its new name since 3.5.
            Fate::Renamed(successor) if successor != BACKEND_BBOLT_FREELIST_TYPE => {
                let value = manifest.setting(successor.name);
                manifest.set(successor.name, None);
                value
            }
            Fate::Gate(gate) => {
                let prefix = format!("{}=", gate.name);
                let entries = gates.extract_if(.., |entry| entry.starts_with(&prefix));
                entries.last().map(|entry| entry[prefix.len()..].to_owned())
            }
            _ => None,
        };
        if let Some(value) = value {
            manifest.set(retired.name, Some(&value));
        }
    }

    // A gate that was never a flag stays, so that it is refused rather than dropped in silence.
    gates.retain(|entry| !entry.is_empty());
    let rest = (!gates.is_empty()).then(|| gates.join(","));
    manifest.set(FEATURE_GATES.name, rest.as_deref());
}

/// Refuses the flags that the image's etcd is known to lack, and says what to write instead. Only
/// this protects a move that is not rehearsed.
pub(super) fn check(manifest: &Manifest) -> Result<()> {
    let image = manifest.image();
    let release = release(manifest);
    let lacks_gates = release.is_some_and(|release| release < WITH_NEW_NAMES);
    let lacks_retired_flags = release.is_some_and(|release| release >= WITHOUT_RETIRED_FLAGS);

    for flag in manifest.flags() {
        let name = flag.name.as_str();
        ensure!(
            !(is_own(name) || (lacks_gates && name == FEATURE_GATES.name)),
            "{image} has no flag --{name}: remove it"
        );
        if lacks_retired_flags && let Some(retired) = Retired::find(name) {
            let remedy = match retired.successor() {
                Some(successor) => format!("replace it with {successor}"),
                None => "remove it".to_owned(),
            };
            bail!("{image} has no flag --{name}: {remedy}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::Config;

    /// What kubeadm writes for etcd 3.5, and for later releases.
    const OLD_FLAGS: [&str; 2] = [
        "--experimental-watch-progress-notify-interval=5s",
        "--experimental-initial-corrupt-check=true",
    ];
    const NEW_FLAGS: [&str; 2] = [
        "--feature-gates=InitialCorruptCheck=true",
        "--watch-progress-notify-interval=5s",
    ];

    fn going_back_to(tag: &str, flags: &[&str]) -> Manifest {
        let command = [&["etcd"], flags].concat();
        let container = json!({"command": command, "image": format!("example.test/etcd:{tag}")});
        let pod = json!({"spec": {"containers": [container]}});
        let mut manifest = Manifest { pod };
        rewrite_units(&mut manifest);
        rename_for_release(&mut manifest);
        manifest
    }

    #[test]
    fn the_server_takes_the_flags_of_etcd_3_5() {
        Config::load(&OLD_FLAGS.map(str::to_owned), &[]).unwrap();
    }

    #[test]
    fn etcd_gets_sizes_and_durations_in_its_own_form() {
        for (flag, typed, expected) in [
            ("quota-backend-bytes", "8GiB", "8589934592"),
            ("election-timeout", "5s", "5000"),
            ("auto-compaction-retention", "1d", "86400s"),
            ("auto-compaction-retention", "8", "8"),
        ] {
            let manifest = going_back_to("v3.6.4", &[&format!("--{flag}={typed}")]);
            assert_eq!(manifest.arguments(), [format!("--{flag}={expected}")]);
        }
    }

    #[test]
    fn only_etcd_3_5_gets_the_old_names_back() {
        for flags in [OLD_FLAGS, NEW_FLAGS] {
            assert_eq!(going_back_to("3.5.21-0", &flags).arguments(), OLD_FLAGS);
            assert_eq!(going_back_to("v3.6.4", &flags).arguments(), flags);
        }
    }

    #[test]
    fn old_flags_are_refused_for_an_etcd_that_has_dropped_them() {
        for tag in ["3.5.21-0", "v3.6.4", "latest"] {
            check(&going_back_to(tag, &OLD_FLAGS)).unwrap();
        }
        for tag in ["3.7.0-0", "v3.8.1"] {
            let why = check(&going_back_to(tag, &OLD_FLAGS)).unwrap_err();
            let remedy = "replace it with --watch-progress-notify-interval";
            assert!(why.to_string().ends_with(remedy), "{why}");
        }
    }

    #[test]
    fn a_flag_that_the_release_never_had_is_refused() {
        check(&going_back_to("latest", &["--leader-lease-reads"])).unwrap_err();
        check(&going_back_to("3.5.21", &["--feature-gates=AllAlpha=true"])).unwrap_err();
    }
}
