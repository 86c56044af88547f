//! Formats the Markdown of the benchmarks' and the nemesis' reports, and reads a page's commands.

use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use textwrap::{Options, WordSplitter};

/// Breaks prose at spaces into lines of at most 100 columns.
pub fn wrap(prose: &str) -> String {
    let options = Options::new(100).word_splitter(WordSplitter::NoHyphenation);
    textwrap::fill(prose, options.break_words(false))
}

/// Replaces a page by `edit` of its text. A missing page counts as empty. `edit` sees LF for
/// CRLF, and the page keeps its line ends.
pub fn update(path: &Path, edit: impl FnOnce(&str) -> String) -> Result<()> {
    let page = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let line_end = if page.contains("\r\n") { "\r\n" } else { "\n" };
    let edited = edit(&page.replace(line_end, "\n")).replace('\n', line_end);

    replace_file(path, &edited).with_context(|| format!("write {}", path.display()))
}

/// Writes in place, which keeps the file's owner and its links.
fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    // A copy is written and dropped first, so that a full disk does not cut the file short.
    if path.is_file()
        && let Some(folder) = path.canonicalize()?.parent()
    {
        tempfile::tempfile_in(folder)?.write_all(text.as_bytes())?;
    }
    std::fs::write(path, text)
}

/// Sets the body of the section `## title`, and appends the section if the page lacks it.
pub fn with_section(page: &str, title: &str, body: &str) -> String {
    let heading = format!("\n## {title}\n");
    let (before, rest) = page.split_once(&heading).unwrap_or((page, ""));
    format!("{}\n{heading}\n{body}{}", before.trim_end(), sections(rest))
}

/// Returns the text from its first `##` heading on, including the line break before it.
fn sections(text: &str) -> &str {
    text.find("\n## ").map_or("", |start| &text[start..])
}

/// The one block of shell commands on a page that contains `part`.
pub fn commands<'a>(page: &'a str, part: &str) -> anyhow::Result<&'a str> {
    let blocks = page
        .split("```")
        .filter_map(|text| text.strip_prefix("sh\n"));
    let blocks: Vec<&str> = blocks.filter(|block| block.contains(part)).collect();
    anyhow::ensure!(blocks.len() == 1, "{} blocks have {part:?}", blocks.len());
    Ok(blocks[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_section_is_appended_once() {
        let page = with_section("# A\n\ntext\n", "put", "new\n");
        assert_eq!(page, "# A\n\ntext\n\n## put\n\nnew\n");
        assert_eq!(with_section(&page, "put", "new\n"), page);
    }

    #[test]
    fn a_page_with_crlf_gets_the_same_edit_and_keeps_its_line_ends() {
        let (file, page) = (
            tempfile::NamedTempFile::new().unwrap(),
            "# A\r\n\r\n## put\r\n\r\nold\r\n",
        );
        std::fs::write(&file, page).unwrap();
        update(file.path(), |page| with_section(page, "put", "new\n")).unwrap();
        assert_eq!(
            std::fs::read_to_string(&file).unwrap(),
            page.replace("old", "new")
        );
    }

    #[test]
    fn only_the_section_with_the_exact_title_is_replaced() {
        let page = "# A\n\n## put-1\n\none\n\n## put\n\nold\n\n## B\n\ntwo\n";
        assert_eq!(
            with_section(page, "put", "new\n"),
            page.replace("old", "new")
        );
    }
}
