//! Tests that the command line takes each command that a message, an alert or the manual gives.

use std::os::unix::ffi::OsStringExt as _;

use ballast_api::ballast::v1::Loss;
use ballast_testkit::advice::{self, Advice, Program};

use super::*;
use crate::config::Values;

/// Gives a command to the parser that [`run`] would choose, and runs nothing.
fn parse(advice: &Advice) -> Result<(), String> {
    let arguments = &advice.arguments;
    match arguments[0].as_str() {
        "help" => Ok(()),
        "rebuild" => parse_server_flags(&super::rebuild::split_flags(&arguments[1..]).0),
        "wal" => {
            let is_name =
                !advice.is_instruction && arguments[1..].iter().all(|word| word == "dump");
            let is_valid = is_name || wal::folder_to_dump(&arguments[1..]).is_some();
            is_valid
                .then_some(())
                .ok_or_else(|| "wrong usage".to_owned())
        }
        name if tool::exists(name) => advice.parse(&mut tool::parser()),
        _ => parse_server_flags(arguments),
    }
}

fn parse_server_flags(flags: &[String]) -> Result<(), String> {
    match Values::from_args(flags) {
        Ok(_) | Err(Stop::Help | Stop::Version) => Ok(()),
        Err(refusal) => Err(refusal.to_string()),
    }
}

#[test]
fn the_advice_in_every_message_is_parsed() {
    advice::assert_accepted(&advice::in_sources().unwrap(), Program::Server, 70, parse);
}

#[test]
fn the_advice_in_the_manual_and_the_alerts_is_parsed() {
    advice::assert_accepted(&advice::in_manual().unwrap(), Program::Server, 120, parse);
}

/// The sources hold only parts of this restore's command.
#[test]
fn the_advice_for_lost_writes_in_an_archive_is_parsed() {
    let loss = Loss {
        seen_revision: 9,
        archive: "s3://backups/prod".to_owned(),
        timeline: "TIMELINE".to_owned(),
        ..Loss::default()
    };
    let found = advice::in_prose(&ballast_text::loss::advice(&loss, 5));
    advice::assert_accepted(&found, Program::Server, 3, parse);
}

#[test]
fn wrong_advice_is_refused_by_each_parser() {
    for text in [
        "`ballast restor`",
        "`ballast --data-folder=DIR`",
        "`ballast rebuild DIR`",
        "`ballast wal print DIR`",
        "`ballast archive release URL`",
        "run `ballast import`",
    ] {
        assert!(parse(&advice::in_prose(text)[0]).is_err(), "{text}");
    }
}

#[test]
fn an_argument_that_is_not_utf8_is_a_usage_error() {
    let arg = OsString::from_vec(b"/caf\xe9".to_vec());
    let why = utf8_argument(arg.clone()).unwrap_err().to_string();
    assert_eq!(why, r#"argument "/caf\xe9" is not valid UTF-8"#);
    assert_eq!(run(["check".into(), arg]), ExitCode::from(EXIT_USAGE));
}

#[test]
fn every_tool_has_an_example_that_it_takes() {
    let mut tools = tool::parser();
    for tool in tools.get_subcommands() {
        let has_own_help = tool.is_disable_help_flag_set();
        let closing = tool.get_after_help().map(ToString::to_string);
        assert!(
            has_own_help || closing.unwrap().contains("Examples:"),
            "{tool}"
        );
    }
    for example in examples::EXAMPLES {
        tools
            .try_get_matches_from_mut(example.split(' '))
            .expect(example);
    }
}

#[test]
fn every_tool_has_the_same_grammar() {
    let checked = ballast_testkit::grammar::check(&tool::parser());
    assert!(checked > 100, "only {checked} arguments were checked");
}

#[test]
fn a_mistyped_command_gets_the_right_one() {
    let tools = tool::parser();
    let mut slips = vec![
        ("status".to_owned(), "doctor, or ballast snapshot status"),
        ("save".to_owned(), "snapshot save"),
        ("put".to_owned(), "etcdctl put"),
        ("xyzzy".to_owned(), "lists both"),
    ];
    for name in tools.get_subcommands().map(clap::Command::get_name) {
        for place in 1..name.len() {
            let mut letters: Vec<char> = name.chars().collect();
            letters.swap(place - 1, place);
            slips.push((letters.into_iter().collect(), name));
        }
    }

    for (typed, meant) in slips {
        let said = mistyped::explain(&typed, &tools);
        assert!(said.contains(meant), "{said}");
    }
}
