//! Collects flag values from the command line, the environment or a configuration file.
//!
//! The command line follows Go's rules: `-name value`, `--name=value`, and a boolean alone or with
//! `=`. With a file, other flags and variables are ignored. Setting both a flag and its variable is
//! an error.
//!
//! etcd: Go's package flag, pkg/flags/flag.go.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};

use super::file;
use super::flags::{self, FLAGS, Flag, Form, OBSOLETE};
use super::retired_flags::{Retired, Setting, Source};
use super::syntax::parse_bool;
use super::values::{Stop, Values, check_form};

const CONFIG_FILE_VARIABLE: &str = "ETCD_CONFIG_FILE";

impl Values {
    /// Reads the command line, without the program's name.
    pub fn from_args(args: &[String]) -> Result<Self, Stop> {
        let mut values = Values::default();
        let mut file = None;
        let mut rest = args.iter().peekable();
        while let Some(arg) = rest.next() {
            let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) else {
                return Err(Stop::BadConfig(format!("\"{arg}\" is not a valid flag")));
            };
            let name = name.trim_prefix('-');
            if name.is_empty() {
                // "--" ends the flags, and nothing may follow them.
                match rest.next() {
                    Some(extra) => {
                        return Err(Stop::BadConfig(format!("\"{extra}\" is not a valid flag")));
                    }
                    None => break,
                }
            }
            if name.starts_with(['-', '=']) {
                return Err(Stop::BadFlag(format!("bad flag syntax: {arg}")));
            }
            let (name, inline) = match name.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (name, None),
            };
            if matches!(name, "h" | "help") {
                return Err(Stop::Help);
            }
            if name == "version" {
                values.asks_for_version =
                    inline.is_none_or(|value| parse_bool(&value).unwrap_or(true));
                continue;
            }
            let flag = flags::find(name);
            let retired = Retired::find(name);
            let form = flag.map(|flag| flag.form).or(retired.map(Retired::form));
            let known = form.is_some() || name == "config-file" || OBSOLETE.contains(&name);
            if !known {
                return Err(unknown_flag(name));
            }
            let value = match inline {
                Some(value) => value,
                None if form == Some(Form::Bool) => "true".to_owned(),
                None if OBSOLETE.contains(&name) => rest
                    .next_if(|next| !next.starts_with('-'))
                    .cloned()
                    .unwrap_or_default(),
                None => rest
                    .next()
                    .cloned()
                    .ok_or_else(|| Stop::BadFlag(format!("flag needs an argument: -{name}")))?,
            };
            if let Some(retired) = retired {
                values.set_retired_flag(retired, value)?;
                continue;
            }
            match flag {
                Some(flag) if flag.form == Form::PrefixQuotas && values.is_given(flag) => {
                    let all = format!("{},{value}", values.text(flag));
                    values.set(flag, &all).map_err(Stop::BadFlag)?;
                }
                Some(flag) => values.set(flag, &value).map_err(Stop::BadFlag)?,
                None if name == "config-file" => file = Some(value),
                None => values.warnings.push(format!("flag --{name} is ignored")),
            }
        }
        values.from_file = file.filter(|path| !path.is_empty());
        Ok(values)
    }

    /// Keeps the last value of a flag that an older etcd had, as Go does for any flag.
    fn set_retired_flag(&mut self, retired: &'static Retired, value: String) -> Result<(), Stop> {
        check_form(retired.form(), &value).map_err(|why| {
            let name = retired.name;
            Stop::BadFlag(format!("invalid value \"{value}\" for flag -{name}: {why}"))
        })?;

        self.retired.retain(|earlier| earlier.retired != retired);
        self.retired.push(Setting {
            retired,
            source: Source::Flag,
            value: Ok(value),
        });
        Ok(())
    }

    /// Adds the `ETCD_` variables. If a flag or variable names a configuration file, that file
    /// replaces all other values.
    pub fn complete(mut self, env: &[(OsString, OsString)]) -> Result<Self, Stop> {
        if let Some(path) = &self.from_file {
            return file::read(path);
        }
        let file_in_env = env
            .iter()
            .find(|(name, value)| name == CONFIG_FILE_VARIABLE && !value.is_empty());
        if let Some((_, path)) = file_in_env {
            return file::read(utf8(CONFIG_FILE_VARIABLE, path)?);
        }
        let by_env: HashMap<_, _> = FLAGS.iter().map(|flag| (flag.env_name(), *flag)).collect();
        for (name, raw) in env {
            let (name, value) = (name.to_string_lossy(), raw.display());
            if !name.starts_with("ETCD_") {
                continue;
            }
            if let Some(retired) = Retired::of_variable(&name) {
                self.set_retired_variable(retired, raw);
                continue;
            }
            match by_env.get(&*name) {
                None if name == "ETCD_VERSION" => self.warnings.push(format!(
                    "cannot set special environment variable {name}={value}"
                )),
                None if name == "ETCD_UNSUPPORTED_ARCH" || name == CONFIG_FILE_VARIABLE => {}
                // The value may be a secret, such as the ETCD_ROOT_PASSWORD of some images.
                None => self
                    .warnings
                    .push(format!("unrecognized environment variable {name}")),
                Some(flag) if self.is_given(flag) => {
                    return Err(Stop::BadConfig(format!(
                        "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag)): {name}"
                    )));
                }
                Some(_) if raw.is_empty() => {}
                Some(flag) => self.set_from_variable(flag, &name, utf8(&name, raw)?)?,
            }
        }
        Ok(self)
    }

    fn set_retired_variable(&mut self, retired: &'static Retired, raw: &OsStr) {
        if raw.is_empty() {
            return;
        }
        let value = raw.to_str().map(str::to_owned);
        self.retired.push(Setting {
            retired,
            source: Source::Variable,
            value: value.ok_or_else(|| "the value is not valid UTF-8".to_owned()),
        });
    }

    fn set_from_variable(
        &mut self,
        flag: &'static Flag,
        name: &str,
        value: &str,
    ) -> Result<(), Stop> {
        let invalid = |why| Stop::BadFlag(format!("invalid value {value:?} for {name}: {why}"));
        // The path of a Unix socket may hold any character. Other forms refuse a comment.
        let is_free = matches!(flag.form, Form::Text | Form::Path)
            || (flag.form == Form::Urls && has_comment(value));
        if is_free && let Some(stray) = stray_characters(value) {
            let shown = if flag == flags::DISCOVERY_PASSWORD {
                "***"
            } else {
                value
            };
            self.warnings.push(format!(
                "environment variable {name} has {stray} and is used unchanged: {shown:?}"
            ));
        }
        self.set(flag, value).map_err(invalid)
    }
}

fn unknown_flag(name: &str) -> Stop {
    let known = FLAGS.iter().map(|flag| flag.name);
    let meant = ballast_text::closest(name, known.chain(["config-file", "help", "version"]));
    let hint = meant.map(|meant| format!("; did you mean --{meant}?"));
    let hint = hint.unwrap_or_default();
    Stop::BadFlag(format!("flag provided but not defined: -{name}{hint}"))
}

fn utf8<'a>(name: &str, value: &'a OsStr) -> Result<&'a str, Stop> {
    value.to_str().ok_or_else(|| {
        let value = value.as_encoded_bytes().escape_ascii();
        Stop::BadFlag(format!(
            "invalid value \"{value}\" for {name}: not valid UTF-8"
        ))
    })
}

fn has_comment(value: &str) -> bool {
    value.split_whitespace().any(|word| word.starts_with('#'))
}

/// Describes characters that a shell would have removed, but that `docker --env-file` or a file
/// from Windows leaves in a value.
fn stray_characters(value: &str) -> Option<&'static str> {
    if value.starts_with(['"', '\'']) {
        Some("quotes")
    } else if value.ends_with('\\') {
        Some("a trailing backslash")
    } else if has_comment(value) {
        Some("a comment")
    } else if value.trim() != value {
        Some("leading or trailing whitespace")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::ffi::OsStringExt as _;
    use std::time::Duration;

    use super::*;
    use crate::config::flags::Effect;

    fn args(line: &str) -> Result<Values, Stop> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Values::from_args(&args)
    }

    fn run(line: &str) -> Values {
        args(line).unwrap()
    }

    fn env(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        pairs.iter().map(|(a, b)| (a.into(), b.into())).collect()
    }

    #[test]
    fn flags_are_read_as_go_reads_them() {
        let values =
            run("-name a --data-dir=/d --pre-vote=false --socket-reuse-port --max-txn-ops 5");
        assert_eq!(values.text(flags::NAME), "a");
        assert_eq!(values.text(flags::DATA_DIR), "/d");
        assert!(!values.bool(flags::PRE_VOTE));
        assert!(values.bool(flags::SOCKET_REUSE_PORT));
        assert_eq!(values.u64(flags::MAX_TXN_OPS), 5);
        assert_eq!(values.u64(flags::MAX_REQUEST_BYTES), 1_572_864);
    }

    #[test]
    fn bad_flags_are_named() {
        for (line, expected) in [
            (
                "--nmae x",
                Stop::BadFlag("flag provided but not defined: -nmae; did you mean --name?".to_owned()),
            ),
            (
                "--name",
                Stop::BadFlag("flag needs an argument: -name".to_owned()),
            ),
            (
                "--max-txn-ops=x",
                Stop::BadFlag("invalid value \"x\" for flag -max-txn-ops: parse error: write a number such as 0 or 10".to_owned()),
            ),
            (
                "---name x",
                Stop::BadFlag("bad flag syntax: ---name".to_owned()),
            ),
            (
                "serve",
                Stop::BadConfig("\"serve\" is not a valid flag".to_owned()),
            ),
        ] {
            assert_eq!(args(line), Err(expected), "{line}");
        }
        assert!(args("--version").unwrap().asks_for_version);
        assert_eq!(args("-h"), Err(Stop::Help));
        assert!(run("--auto-tls=false --snapshot 1").warnings.len() == 1);
        assert_eq!(run("-v --name a").text(flags::NAME), "a");
        assert_eq!(run("--config-file=").from_file, None);
        assert!(args("--discovery-fallback=retry").is_err());
    }

    /// A value that is not the default, and one of the wrong form.
    fn samples(flag: &Flag) -> (String, Option<&'static str>) {
        let other = |choices: &[&str]| {
            let other = choices.iter().find(|choice| **choice != flag.default);
            (*other.unwrap_or(&flag.default)).to_owned()
        };
        match flag.form {
            Form::Text | Form::Path => ("some".to_owned(), None),
            Form::Bool => ((flag.default != "true").to_string(), Some("perhaps")),
            Form::Uint
            | Form::AutoUint
            | Form::Bytes
            | Form::AutoBytes
            | Form::Mebibytes
            | Form::Millis
            | Form::Seconds => ("7".to_owned(), Some("-7")),
            Form::Uint32 => ("7".to_owned(), Some("4294967296")),
            Form::Int | Form::SignedBytes => ("7".to_owned(), Some("7.5")),
            Form::Duration => ("7s".to_owned(), Some("7x")),
            Form::Urls => ("http://127.0.0.1:7".to_owned(), Some("127.0.0.1:7")),
            Form::Choice(choices) if flag.effect == Effect::Ignored => (other(choices), None),
            Form::Choice(choices) => (other(choices), Some("neither")),
            Form::Gates => ("LeaseCheckpoint=true".to_owned(), Some("Nope=true")),
            Form::ClientShare => ("slots=7,by=prefix:2".to_owned(), Some("slots=0")),
            Form::PrefixQuotas => ("/a/=1Mi,/*/=2Gi".to_owned(), Some("/a/=lots")),
            Form::AutoDefrag => ("size=1GiB,free=50%".to_owned(), Some("size=lots")),
        }
    }

    #[test]
    fn every_flag_is_read_alike_from_line_environment_and_file() {
        for flag in FLAGS {
            assert_eq!(run("").text(flag), flag.default);
            let (sample, bad) = samples(flag);
            let read = |value: &str| -> [Result<Values, String>; 3] {
                let line = args(&format!("--{}={value}", flag.name));
                let variable = env(&[(&flag.env_name(), value)]);
                let file = format!("{}: '{value}'", flag.name);
                [
                    line.map_err(|stop| format!("{stop:?}")),
                    run("")
                        .complete(&variable)
                        .map_err(|stop| format!("{stop:?}")),
                    file::parse(file.as_bytes()),
                ]
            };
            for (form, got) in ["line", "environment", "file"].iter().zip(read(&sample)) {
                let values = got.expect(form);
                assert_eq!(values.text(flag), sample, "{form}: {}", flag.name);
                assert!(values.is_given(flag));
            }
            for got in bad.map(read).into_iter().flatten() {
                let why = got.unwrap_err();
                assert!(
                    why.contains(flag.name) && why.contains(bad.unwrap_or_default()),
                    "{}: {why}",
                    flag.name
                );
            }
        }
    }

    #[test]
    fn environment_fills_in_and_never_shadows() {
        let values = run("--name a")
            .complete(&env(&[
                ("ETCD_DATA_DIR", "/x"),
                ("ETCD_TYPO", "1"),
                ("HOME", "/root"),
            ]))
            .unwrap();
        assert_eq!(values.text(flags::DATA_DIR), "/x");
        assert_eq!(
            values.warnings,
            ["unrecognized environment variable ETCD_TYPO"]
        );
        assert_matches!(
            run("--name a").complete(&env(&[("ETCD_NAME", "b")])),
            Err(Stop::BadConfig(_))
        );
        assert_matches!(
            run("").complete(&env(&[("ETCD_MAX_TXN_OPS", "b")])),
            Err(Stop::BadFlag(_))
        );
    }

    #[test]
    fn quotes_and_backslashes_in_a_variable_are_refused_or_warned_of() {
        let read = |name, value| run("").complete(&env(&[(name, value)]));
        for (name, value) in [
            ("ETCD_LISTEN_CLIENT_URLS", "\"http://h:1\""),
            ("ETCD_LISTEN_CLIENT_URLS", "http://h:1 \\"),
            ("ETCD_CLIENT_CERT_AUTH", "true\r"),
        ] {
            assert_matches!(read(name, value), Err(Stop::BadFlag(why)) if why.contains(name));
        }
        for value in ["\"/d\"", "/d \\", "/d\r"] {
            let values = read("ETCD_DATA_DIR", value).unwrap();
            assert_eq!(values.text(flags::DATA_DIR), value);
            assert!(values.warnings[0].contains("ETCD_DATA_DIR"));
        }
    }

    #[test]
    fn a_comment_behind_a_variable_is_refused_or_warned_of() {
        let read = |name: &str, value: &str| run("").complete(&env(&[(name, value)]));
        for flag in FLAGS.iter().filter(|flag| flag.effect != Effect::Ignored) {
            for comment in [" # why", "\t#why"] {
                let name = flag.env_name();
                let said = match read(&name, &(samples(flag).0 + comment)) {
                    Ok(values) => values.warnings.concat(),
                    Err(stop) => format!("{stop:?}"),
                };
                assert!(said.contains(&name), "{name} with {comment:?}: {said}");
            }
        }
        let socket = read("ETCD_LISTEN_CLIENT_URLS", "unix:///s # why").unwrap();
        assert!(socket.warnings[0].contains("has a comment"));
        assert!(read("ETCD_DATA_DIR", "/d#1").unwrap().warnings.is_empty());
        let warnings = read("ETCD_DISCOVERY_PASSWORD", "secret #1")
            .unwrap()
            .warnings;
        assert!(!warnings[0].contains("secret"), "{warnings:?}");
    }

    #[test]
    fn a_file_overrides_flags_and_variables() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.yaml");
        std::fs::write(
            &path,
            "data-dir: /x\nmax-txn-ops: 7\nlog-outputs: [stderr]\nbackend-batch-interval: 5000000\nclient-transport-security:\n  cert-file: ''\n",
        )
        .unwrap();
        let values = run("--data-dir /y")
            .complete(&env(&[
                ("ETCD_CONFIG_FILE", path.to_str().unwrap()),
                ("ETCD_DATA_DIR", "/z"),
            ]))
            .unwrap();
        assert_eq!(values.text(flags::DATA_DIR), "/x");
        assert_eq!(values.u64(flags::MAX_TXN_OPS), 7);
        assert_eq!(values.text(flags::LOG_OUTPUTS), "stderr");
        assert_eq!(
            values.duration(flags::BACKEND_BATCH_INTERVAL),
            Duration::from_millis(5)
        );
    }

    #[test]
    fn invalid_utf8_is_an_error_only_in_a_variable_that_is_used() {
        let read = |name: &[u8]| {
            let [name, value] = [name, b"/caf\xe9"].map(|bytes| OsString::from_vec(bytes.to_vec()));
            run("").complete(&[(name, value)])
        };
        for name in ["ETCD_DATA_DIR", "ETCD_CONFIG_FILE"] {
            let why = format!(r#"invalid value "/caf\xe9" for {name}: not valid UTF-8"#);
            assert_eq!(read(name.as_bytes()), Err(Stop::BadFlag(why)));
        }
        assert_eq!(read(b"HOME"), Ok(Values::default()));
        assert_eq!(read(b"CAF\xc9"), Ok(Values::default()));
        assert!(read(b"ETCD_\xc9").unwrap().warnings[0].starts_with("unrecognized"));
    }
}
