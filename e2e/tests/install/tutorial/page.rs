//! Reads the commands of a Markdown page, and the outputs that it shows for them.
//!
//! A block of `sh` holds commands. A block of `text` after it holds lines that they print, in that
//! order but not all of them. `...` stands for any text within a line, and a space for any number.

use anyhow::{Context as _, Result, bail, ensure};

#[derive(Debug)]
pub(super) struct Step {
    pub(super) commands: String,
    shown: String,
}

pub(super) fn steps(page: &str) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("sh", commands)) => steps.push(Step {
                commands: commands.to_owned(),
                shown: String::new(),
            }),
            Some(("text", shown)) => {
                let step = steps
                    .last_mut()
                    .context("an output precedes all commands")?;
                step.shown.push_str(shown);
            }
            _ => bail!("this block is neither sh nor text, so nothing would check it:\n{block}"),
        }
    }
    Ok(steps)
}

impl Step {
    /// Gives the step's variables the reader's values. It must set these, and do nothing else.
    pub(super) fn set_variables(&mut self, variables: &[(&str, &str)]) -> Result<()> {
        let set = self
            .commands
            .lines()
            .map(|line| Some(line.strip_prefix("export ")?.split_once('=')?.0));
        ensure!(
            set.eq(variables.iter().map(|&(name, _)| Some(name))),
            "expected only the variables {variables:?} in:\n{}",
            self.commands
        );
        let lines = variables
            .iter()
            .map(|(name, value)| format!("export {name}={value}\n"));
        self.commands = lines.collect::<Vec<_>>().concat();
        Ok(())
    }

    /// Fails unless `output` has the lines that the page shows.
    pub(super) fn check(&self, output: &str) -> Result<()> {
        let mut printed = output.lines().map(single_spaced);
        for shown in self.shown.lines().map(single_spaced) {
            ensure!(
                printed.any(|line| matches(&shown, &line)),
                "the page shows {shown:?} for:\n{}\nbut that printed:\n{output}",
                self.commands
            );
        }
        Ok(())
    }
}

fn single_spaced(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once("...") else {
        return pattern == line;
    };
    line.strip_prefix(start).is_some_and(|rest| {
        (0..=rest.len()).any(|skip| rest.get(skip..).is_some_and(|end| matches(pattern, end)))
    })
}

#[test]
fn an_output_must_have_the_lines_shown_in_their_order() -> Result<()> {
    let step = &steps("```sh\nstatus\n```\n\n```text\nReady:  3/3\npod/... met\n```\n")?[0];
    step.check("Store: a\nReady: 3/3\npod/a-1 condition met\n")?;
    for wrong in [
        "Ready: 2/3\npod/a met",
        "pod/a met\nReady: 3/3",
        "Ready: 3/3\npod/a met not",
        "",
    ] {
        assert!(step.check(wrong).is_err(), "{wrong}");
    }
    Ok(())
}
