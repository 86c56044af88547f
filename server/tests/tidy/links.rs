//! Checks that links between pages, and the pages that other files name, lead somewhere.

use std::collections::BTreeSet;

use crate::source::{Source, assert_none, files};

const INDEX: &str = "docs/README.md";

/// A page without its code blocks.
fn prose(page: &Source) -> String {
    let mut in_block = false;
    let lines = page.text.split_inclusive('\n').filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        !in_block && !is_fence
    });
    lines.collect()
}

/// A code span ends with as many backticks as it began with.
fn without_code_spans(mut text: &str) -> String {
    let mut kept = String::new();
    while let Some(start) = text.find('`') {
        kept += &text[..start];
        let rest = text[start..].trim_start_matches('`');
        let backticks = &text[start..text.len() - rest.len()];
        text = rest.split_once(backticks).map_or(rest, |(_, after)| after);
    }
    kept + text
}

/// The anchors that GitHub gives to a page's headings.
fn anchors(page: &Source) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(page).lines().filter(|line| line.starts_with('#')) {
        let mut plain = line.trim_start_matches('#').trim().to_lowercase();
        plain.retain(|c| c.is_alphanumeric() || "-_ ".contains(c));
        let plain = plain.replace(' ', "-");
        let (mut anchor, mut repeats) = (plain.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
    anchors
}

/// The relative links of a page, as paths from the repository's root with any `#anchor`.
fn links(page: &Source) -> Vec<String> {
    let text = without_code_spans(&prose(page));
    let inline = text.split("](").skip(1);
    let defined = text
        .lines()
        .filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
    inline
        .chain(defined)
        .filter_map(|rest| rest.split([')', ' ']).next())
        .filter(|target| !target.contains(':'))
        .map(|target| resolve(&page.path, target))
        .collect()
}

fn resolve(page: &str, target: &str) -> String {
    if target.starts_with('#') {
        return format!("{page}{target}");
    }
    let mut path: Vec<_> = page.split('/').collect();
    path.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." if path.last().is_some_and(|last| *last != "..") => drop(path.pop()),
            _ => path.push(part),
        }
    }
    path.join("/")
}

/// The pages under `docs` that a text names, with any `#anchor`.
fn pages_named(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && !"./#-_".contains(c))
        .map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && word.contains(".md"))
}

/// Whether `target` is a file, a folder, or a heading of a page.
fn exists(target: &str, files: &[Source]) -> bool {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let folder = format!("{path}/");
    files.iter().any(|file| match anchor {
        "" => file.path == path || file.path.starts_with(&folder),
        _ => file.path == path && anchors(file).contains(anchor),
    })
}

fn dead_references(files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files {
        let targets = if file.has_extension("md") {
            links(file)
        } else {
            pages_named(&file.text).map(str::to_owned).collect()
        };
        let dead = targets.iter().filter(|target| !exists(target, files));
        problems.extend(dead.map(|target| format!("{}: {target}", file.path)));
    }
    problems
}

fn pages_missing_from_the_index(files: &[Source]) -> Vec<String> {
    let index = files.iter().find(|file| file.path == INDEX).expect(INDEX);
    let links = links(index);
    let linked: Vec<_> = links
        .iter()
        .filter_map(|link| link.split('#').next())
        .collect();
    files
        .iter()
        .filter(|file| file.path.starts_with("docs/") && file.has_extension("md"))
        .filter(|page| page.path != INDEX && !linked.contains(&page.path.as_str()))
        .map(|page| page.path.clone())
        .collect()
}

#[test]
fn every_link_and_every_named_page_exists() {
    let mut files = files();
    for file in &mut files {
        // Released data names the pages of its release, and the samples below name none.
        let is_released = file.path.contains("/tests/released/0.");
        if is_released || file.path == "server/tests/tidy/links.rs" {
            file.text.clear();
        }
    }
    assert_none(dead_references(&files));
}

#[test]
fn every_page_and_heading_that_a_release_prints_still_exists() {
    let files = files();
    let lines = include_str!("printed_pages.txt").lines();
    let printed = lines.filter(|line| !line.starts_with('#'));

    let gone = printed.filter(|target| !exists(target, &files));
    assert_none(gone.map(str::to_owned));
}

#[test]
fn the_index_links_every_page() {
    assert_none(pages_missing_from_the_index(&files()));
}

#[test]
fn a_dead_link_anchor_or_name_is_found() {
    let page = "# Start\n## The `--data-dir` flag, again\n## Start\n```sh\n# comment\n```\n";
    let check =
        |path, text| dead_references(&[Source::new("docs/a.md", page), Source::new(path, text)]);
    assert_none(check(
        "docs/sub/b.md",
        "# B\n[a\nb](../a.md#the---data-dir-flag-again) [c](../a.md#start-1) [d](#b) [e](../sub/)\n\
         [f](https://example.com/x.md) `[g](x.md)` `` ` [h](x.md) ``\n```\n[i](x.md)\n```\n",
    ));
    for (text, dead) in [
        ("[`a`](a.md)", "docs/sub/a.md"),
        ("[a](../a.md#comment)", "docs/a.md#comment"),
        ("[a](#start)", "docs/sub/b.md#start"),
        ("[a](../../../docs/a.md)", "../docs/a.md"),
        ("[a]: ../c.md", "docs/c.md"),
    ] {
        assert_eq!(
            check("docs/sub/b.md", text),
            [format!("docs/sub/b.md: {dead}")]
        );
    }
    let text = "# See docs/a.md#start, or docs/a.md.\ncat ../docs/c.md etcd/docs/d.md";
    assert_eq!(check("Makefile", text), ["Makefile: docs/c.md"]);
}

#[test]
fn a_page_that_the_index_lacks_is_found() {
    let files = [
        Source::new(INDEX, "[A](sub/a.md#top)"),
        Source::new("docs/sub/a.md", "[B](b.md)"),
        Source::new("docs/sub/b.md", ""),
    ];
    assert_eq!(pages_missing_from_the_index(&files), ["docs/sub/b.md"]);
}
