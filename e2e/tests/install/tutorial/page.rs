//! Reads the commands of a Markdown page, and the outputs that it shows for them.
//!
//! A block of `sh` holds commands. A block of `text` after it holds lines that they print, in that
//! order but not all of them. `...` stands for any text within a line, and a space for any number.

use anyhow::{Context as _, Result, bail, ensure};

#[derive(Debug)]
pub(crate) struct Step {
    /// The last heading above the step.
    pub(crate) section: String,
    pub(crate) commands: String,
    shown: String,
}

pub(super) fn steps(page: &str) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mut section = "";
    let mut parts = page.split("```");
    while let (Some(prose), Some(block)) = (parts.next(), parts.next()) {
        if let Some(heading) = prose.lines().rfind(|line| line.starts_with('#')) {
            section = heading.trim_start_matches(['#', ' ']);
        }
        match block.split_once('\n') {
            Some(("sh", commands)) => steps.push(Step {
                section: section.to_owned(),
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

/// Gives the reader's values to the step that sets these variables.
pub(super) fn set_variables(steps: &mut [Step], variables: &[(&str, &str)]) -> Result<()> {
    let start = format!("export {}=", variables[0].0);
    let step = steps
        .iter_mut()
        .find(|step| step.commands.starts_with(&start));
    step.with_context(|| format!("no step begins with {start}"))?
        .set_variables(variables)
}

impl Step {
    /// The step must set these variables, and do nothing else.
    fn set_variables(&mut self, variables: &[(&str, &str)]) -> Result<()> {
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
