//! Tests that the plugin and the operator take each command that a message, an alert or the manual
//! gives. The server's unit tests do the same for its commands.

use ballast_testkit::advice::{self, Advice, Program};
use clap::CommandFactory as _;

#[track_caller]
fn assert_accepted(found: &[Advice], plugin_count_min: usize) {
    let mut plugin = ballast_plugin::Cli::command();
    advice::assert_accepted(found, Program::Plugin, plugin_count_min, |advice| {
        advice.parse(&mut plugin)
    });

    let mut operator = ballast_operator::cli::Cli::command();
    advice::assert_accepted(found, Program::Operator, 1, |advice| {
        advice.parse(&mut operator)
    });
}

#[test]
fn the_advice_in_every_message_is_parsed() {
    assert_accepted(&advice::in_sources().unwrap(), 50);
}

#[test]
fn the_advice_in_the_manual_and_the_alerts_is_parsed() {
    let mut found = advice::in_manual().unwrap();

    // Whoever has been woken by an alert needs a whole command, and not the name of one.
    let is_urgent = |file: &str| file.ends_with("runbooks.md") || file.ends_with("alerts.yaml");
    let mut urgent_count = 0;
    for advice in found.iter_mut().filter(|advice| is_urgent(&advice.file)) {
        advice.is_instruction = true;
        urgent_count += 1;
    }

    assert!(urgent_count > 40, "found only {urgent_count} commands");
    assert_accepted(&found, 100);
}

#[test]
fn only_the_name_of_a_command_may_lack_arguments() {
    let mut plugin = ballast_plugin::Cli::command();
    for (text, is_accepted) in [
        ("`kubectl ballast replace` discards a volume", true),
        ("`kubectl ballast recover --keep` chooses a side", true),
        (
            "run `kubectl ballast\n restore {store} --in-place --at POINT`",
            true,
        ),
        ("run `kubectl ballast replace`", false),
        ("`kubectl ballast replace {store}`", false),
        ("`kubectl ballast repair`", false),
        ("`kubectl ballast recover --kep`", false),
        (
            "a stray ` before `kubectl ballast restore store --at noon`",
            false,
        ),
        (
            "one of:\n  kubectl ballast recover store --in-place\n",
            false,
        ),
    ] {
        let result = advice::in_prose(text)[0].parse(&mut plugin);
        assert_eq!(result.is_ok(), is_accepted, "{text}: {result:?}");
    }
}

#[test]
fn the_plugin_takes_its_examples_and_the_grammar_of_the_tools() {
    let mut plugin = ballast_plugin::Cli::parser();
    assert!(ballast_testkit::grammar::check(&plugin) >= 10);

    for example in ballast_plugin::EXAMPLES {
        let words = example.split(' ').skip(1);
        plugin.try_get_matches_from_mut(words).expect(example);
    }
}

#[test]
fn the_plugin_hands_a_size_on_as_a_quantity() {
    for (typed, quantity) in [("8GiB", "8Gi"), ("1.5Gi", "1.5Gi"), ("2GB", "2000000000")] {
        let words = [
            "plugin",
            "restore",
            "copy",
            "--from=backup",
            "--size",
            typed,
        ];
        let matches = ballast_plugin::Cli::parser()
            .try_get_matches_from(words)
            .unwrap();
        let restore = matches.subcommand_matches("restore").unwrap();
        assert_eq!(restore.get_one::<String>("size").unwrap(), quantity);
    }
}
