//! Reads from a systemd unit and its drop-ins how the service's server is started.
//!
//! Not here: the unit's limits and its sandbox, such as `ProtectSystem`, which are not rehearsed.
//!
//! systemd: systemd.service(5), "Command lines"; systemd.unit(5), "Specifiers".

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::server::assignment;
use super::variables::{is_comment_or_empty, variables_in};
use super::{Server, User, read_text, user};
use crate::tools::offline::staging;

/// A unit or a drop-in hides one of the same name in an earlier folder of this list.
const UNIT_FOLDERS: [&str; 4] = [
    "/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/run/systemd/system",
    "/etc/systemd/system",
];
/// The keys whose folders systemd creates for the service's user, and where it creates them.
const PROVIDED_FOLDERS: [(&str, &str); 4] = [
    ("StateDirectory", "/var/lib"),
    ("LogsDirectory", "/var/log"),
    ("CacheDirectory", "/var/cache"),
    ("RuntimeDirectory", "/run"),
];
const SERVICE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const ADVICE: &str = "give the server's command line instead";

/// The values of each key in the section `[Service]`, in their order.
#[derive(Default)]
struct Service {
    /// The unit's name, as in `etcd.service`.
    name: String,
    values: BTreeMap<String, Vec<String>>,
}

pub(super) fn read(path: &Path, text: &str) -> Result<Server> {
    read_among(path, text, &UNIT_FOLDERS.map(Path::new))
}

/// Reads the unit that systemd would start by the name of the file at `path`.
fn read_among(path: &Path, text: &str, unit_folders: &[&Path]) -> Result<Server> {
    let name = path.file_name().unwrap_or_default().display().to_string();

    // Only a unit that is installed has anything to do with systemd's other folders. An instance of
    // a template may have no file but the link that enables it.
    let mut own_folder = staging::parent(path);
    let suffix = own_folder.extension().unwrap_or_default();
    if suffix == "wants" || suffix == "requires" {
        own_folder = staging::parent(own_folder);
    }
    let is_own = |folder: &&Path| {
        let resolved = folder.canonicalize();
        resolved.is_ok_and(|folder| own_folder.canonicalize().is_ok_and(|own| own == folder))
    };
    let folders = if unit_folders.iter().any(is_own) {
        unit_folders
    } else {
        &[own_folder]
    };

    let mut service = Service {
        name: name.clone(),
        ..Service::default()
    };
    let template = name
        .split_once('@')
        .map(|(prefix, _)| format!("{prefix}@.service"));
    let names: Vec<&str> = template
        .as_deref()
        .into_iter()
        .chain([name.as_str()])
        .collect();
    let namesakes = names
        .iter()
        .flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    match namesakes.rev().find(|unit| unit.is_file()) {
        Some(effective) => service.add(&read_text(&effective)?),
        None => service.add(text),
    }
    for drop_in in drop_ins(folders, &names) {
        service.add(&read_text(&drop_in)?);
    }

    let variables = service.variables()?;
    let mut words = service.command(&variables)?.into_iter();
    let working_dir = service.last("WorkingDirectory")?.unwrap_or("/".to_owned());
    Ok(Server {
        program: words.next().context("ExecStart is empty")?.into(),
        args: words.collect(),
        variables,
        user: Some(service.user()?),
        working_dir: working_dir.trim_start_matches('-').into(),
        provided_folders: service.provided_folders()?,
    })
}

/// The drop-ins for all services and for `names`, in the order in which they apply.
fn drop_ins(folders: &[&Path], names: &[&str]) -> Vec<PathBuf> {
    let mut places = Vec::new();
    for name in ["service"].iter().chain(names) {
        places.extend(
            folders
                .iter()
                .map(|folder| folder.join(format!("{name}.d"))),
        );
    }

    let mut by_name = BTreeMap::new();
    for place in places {
        let entries = fs::read_dir(place);
        for entry in entries.into_iter().flatten().flatten() {
            if entry
                .path()
                .extension()
                .is_some_and(|suffix| suffix == "conf")
            {
                by_name.insert(entry.file_name(), entry.path());
            }
        }
    }
    by_name.into_values().collect()
}

impl Service {
    fn add(&mut self, text: &str) {
        let mut is_in_service = false;
        let mut line = String::new();
        // A comment may stand between the parts of a continued line, but an empty line ends it.
        let parts = text.lines().map(str::trim).chain([""]);
        for part in parts.filter(|part| part.is_empty() || !is_comment_or_empty(part)) {
            if let Some(beginning) = part.strip_suffix('\\') {
                line = line + beginning + " ";
                continue;
            }
            let whole = std::mem::take(&mut line) + part;

            if whole.starts_with('[') {
                is_in_service = whole == "[Service]";
            } else if is_in_service && let Some((key, value)) = whole.split_once('=') {
                // An empty value drops the earlier ones.
                let values = self.values.entry(key.trim().to_owned()).or_default();
                match value.trim() {
                    "" => values.clear(),
                    value => values.push(value.to_owned()),
                }
            }
        }
    }

    fn all(&self, key: &str) -> Result<Vec<String>> {
        let values = self.values.get(key).into_iter().flatten();
        values
            .map(|value| self.with_specifiers_expanded(value))
            .collect()
    }

    fn last(&self, key: &str) -> Result<Option<String>> {
        Ok(self.all(key)?.pop())
    }

    /// The words of all values of a key.
    fn words(&self, key: &str) -> Result<Vec<String>> {
        let words = shlex::split(&self.all(key)?.join(" "));
        words.with_context(|| format!("{key} has an open quote"))
    }

    fn with_specifiers_expanded(&self, value: &str) -> Result<String> {
        let system = rustix::system::uname();
        let host = system.nodename().to_string_lossy();
        let stem = self.name.trim_end_matches(".service");
        let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));

        let mut expanded = String::new();
        let mut letters = value.chars();
        while let Some(letter) = letters.next() {
            if letter != '%' {
                expanded.push(letter);
                continue;
            }
            expanded += match letters.next() {
                Some('%') | None => "%",
                Some('H') => &host,
                Some('l') => host.split('.').next().unwrap_or_default(),
                Some('n') => &self.name,
                Some('N') => stem,
                Some('p') => prefix,
                Some('i') if !instance.is_empty() => instance,
                Some('E') => "/etc",
                Some('L') => "/var/log",
                Some('S') => "/var/lib",
                Some('t') => "/run",
                Some(other) => bail!("only systemd knows the specifier %{other}: {ADVICE}"),
            };
        }
        Ok(expanded)
    }

    /// Files override `Environment`, whatever their order in the unit.
    fn variables(&self) -> Result<BTreeMap<String, String>> {
        let mut variables = BTreeMap::from([("PATH".to_owned(), SERVICE_PATH.to_owned())]);
        for word in self.words("Environment")? {
            if let Some((name, value)) = assignment(&word) {
                variables.insert(name.to_owned(), value.to_owned());
            }
        }

        for file in self.all("EnvironmentFile")? {
            ensure!(
                !file.contains('*'),
                "EnvironmentFile has a wildcard: {ADVICE}"
            );
            let optional = file.strip_prefix('-');
            let path = Path::new(optional.unwrap_or(&file));
            if optional.is_none() || path.try_exists().unwrap_or(true) {
                variables.extend(variables_in(&read_text(path)?));
            }
        }
        Ok(variables)
    }

    fn command(&self, variables: &BTreeMap<String, String>) -> Result<Vec<String>> {
        let count = self.all("ExecStart")?.len();
        ensure!(count == 1, "the unit has {count} of ExecStart: {ADVICE}");

        let mut command = Vec::new();
        for word in self.words("ExecStart")? {
            let whole_variable = word.strip_prefix('$');
            match whole_variable.filter(|name| assignment(&format!("{name}=")).is_some()) {
                // `$NAME` on its own becomes any number of words.
                Some(name) => {
                    let value = variables.get(name).map_or("", String::as_str);
                    let words = shlex::split(value);
                    command.extend(words.with_context(|| format!("{name} has an open quote"))?);
                }
                None => command.push(with_variables_expanded(&word, variables)),
            }
        }

        // A dash only says that a failure is ignored. The other prefixes change what runs.
        if let Some(program) = command.first_mut() {
            *program = program.trim_start_matches('-').to_owned();
            let has_prefix = program.starts_with(['@', ':', '+', '!', '|']);
            ensure!(!has_prefix, "ExecStart has a prefix: {ADVICE}");
        }
        Ok(command)
    }

    fn provided_folders(&self) -> Result<Vec<PathBuf>> {
        let mut folders = Vec::new();
        for (key, parent) in PROVIDED_FOLDERS {
            // A colon begins the name of a link to the folder.
            for word in self.words(key)? {
                folders.push(Path::new(parent).join(word.split(':').next().unwrap_or_default()));
            }
        }
        Ok(folders)
    }

    fn user(&self) -> Result<User> {
        let is_true = |value: String| matches!(value.as_str(), "yes" | "true" | "on" | "1");
        ensure!(
            !self.last("DynamicUser")?.is_some_and(is_true),
            "a DynamicUser exists only while its service runs: {ADVICE}"
        );

        let name = self.last("User")?.unwrap_or("0".to_owned());
        let mut user = match self.last("Group")? {
            Some(group) => User::find(&format!("{name}:{group}"))?,
            None => User::find(&name)?,
        };
        for group in self.words("SupplementaryGroups")? {
            user.groups.push(user::find_group(&group)?);
        }
        Ok(user)
    }
}

/// Replaces each `${NAME}` by its value, or by nothing, and each `$$` by a dollar sign.
fn with_variables_expanded(word: &str, variables: &BTreeMap<String, String>) -> String {
    let mut expanded = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        expanded += before;
        let braced = after
            .strip_prefix('{')
            .and_then(|inner| inner.split_once('}'));
        if let Some((name, behind)) = braced {
            expanded += variables.get(name).map_or("", String::as_str);
            rest = behind;
        } else {
            expanded.push('$');
            rest = after.trim_prefix('$');
        }
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_read_with_its_drop_ins_files_specifiers_and_variables() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().display();
        let unit = format!(
            "[Unit]\nUser=nobody\n[Service]\nUser=4242\nEnvironment=A=unit \"B=b b\"\n\
             EnvironmentFile=-{folder}/missing\nEnvironmentFile={folder}/%p\nExecStart=/bin/old\n"
        );
        let drop_in = "[Service]\nGroup=7\nExecStart=\nExecStart=-/bin/etcd $MORE $UNSET \\\n\
                       # A note.\n  --name=${A}-${B} --data-dir %S/%N$$\n";
        fs::write(dir.path().join("etcd"), "A=file\nMORE=\"--x 'y z'\"\n").unwrap();
        fs::create_dir(dir.path().join("etcd.service.d")).unwrap();
        fs::write(dir.path().join("etcd.service.d/more.conf"), drop_in).unwrap();

        let server = read(&dir.path().join("etcd.service"), &unit).unwrap();
        assert_eq!(server.program, Path::new("/bin/etcd"));
        let args = [
            "--x",
            "y z",
            "--name=file-b b",
            "--data-dir",
            "/var/lib/etcd$",
        ];
        assert_eq!(server.args, args);
        let user = server.user.unwrap();
        assert_eq!((user.uid, user.gid), (4242, 7));
    }

    #[test]
    fn an_administrators_unit_hides_that_of_the_package() {
        let root = tempfile::tempdir().unwrap();
        let packages = root.path().join("lib");
        let own = root.path().join("etc");
        let packaged = "[Service]\nExecStart=/bin/etcd";
        let edited = "[Service]\nExecStart=/bin/etcd --wal-dir=/log\nLogsDirectory=etcd";
        for (folder, text) in [(&packages, packaged), (&own, edited)] {
            fs::create_dir(folder).unwrap();
            fs::write(folder.join("etcd.service"), text).unwrap();
        }

        let path = own.join("../lib/etcd.service");
        let server = read_among(&path, packaged, &[&packages, &own]).unwrap();
        assert_eq!(server.args, ["--wal-dir=/log"]);
        assert_eq!(server.provided_folders, [Path::new("/var/log/etcd")]);
    }

    #[test]
    fn an_instance_gets_its_own_drop_ins_and_those_of_its_template() {
        let root = tempfile::tempdir().unwrap();
        for (folder, variable) in [("etcd@.service.d", "A"), ("etcd@main.service.d", "B")] {
            let folder = root.path().join(folder);
            fs::create_dir(&folder).unwrap();
            let text = format!("[Service]\nEnvironment={variable}=%i");
            fs::write(folder.join(format!("{variable}.conf")), text).unwrap();
        }

        let link = root
            .path()
            .join("multi-user.target.wants/etcd@main.service");
        let template = "[Service]\nExecStart=/bin/etcd ${A} ${B}";
        let server = read_among(&link, template, &[root.path()]).unwrap();
        assert_eq!(server.args, ["main", "main"]);
    }

    #[test]
    fn what_only_systemd_could_start_is_refused() {
        for lines in [
            "ExecStart=/bin/etcd --name=%m",
            "ExecStart=@/bin/etcd other",
            "ExecStart=/bin/etcd\nDynamicUser=yes",
            "User=root",
        ] {
            let refusal = read(Path::new("etcd.service"), &format!("[Service]\n{lines}"));
            assert!(refusal.unwrap_err().to_string().contains(ADVICE), "{lines}");
        }
    }
}
