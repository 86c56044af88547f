//! Writes YAML for Kubernetes' programs.

use serde_json::Value;
use serde_saphyr::{SerializeError, ser_options};

/// YAML that kubectl reads back as `data`. It follows YAML 1.1, where a bare `yes` or `1_0` is no
/// string. A long line is not folded, so that `grep` and `diff` find it whole.
pub fn write(data: &Value) -> Result<String, SerializeError> {
    serde_saphyr::to_string_with_options(data, ser_options! { folded_wrap_chars: usize::MAX })
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_string_that_looks_like_another_type_in_yaml_1_1_is_quoted() {
        for text in ["yes", "N", "Off", "1_000", "010", "1:30", "1e3", "~", "<<"] {
            let written = write(&json!({ text: [text] })).unwrap();
            assert_eq!(written, format!("{text:?}:\n- {text:?}\n"));
        }
    }

    /// The reader is libyaml, of which Kubernetes' parser is a port.
    #[test]
    fn any_string_is_read_back_and_cannot_control_a_terminal() {
        let letters = "a1 \t\n\n\r:#-?|>'\"\\[{,&*!%.\0\u{1b}\u{7f}\u{85}\u{a0}\u{2028}\u{feff}";
        let letters: Vec<char> = letters.chars().collect();
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..5000 {
            let length = random.random_range(0..6);
            let text: String = letters
                .choose_iter(&mut random)
                .unwrap()
                .take(length)
                .collect();
            let data = json!({ &text: text, "list": [text, [text], { "in": text }], "z": {} });

            let written = write(&data).unwrap();
            let read = yaml_serde::from_str::<Value>(&written);
            assert_eq!(read.ok(), Some(data), "{written}");
            let is_raw = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\t');
            assert!(!written.contains(is_raw), "{written:?}");
        }
    }
}
