//! Decodes a text file in UTF-8, with or without a byte order mark, or in UTF-16 with one.

/// Removes all byte order marks, since concatenated files have them in the middle too. Invalid
/// bytes become U+FFFD.
pub fn decode(bytes: &[u8]) -> String {
    // A shell that appends a newline to UTF-16 leaves half a character at the end.
    let bytes = match bytes {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => &bytes[..bytes.len() / 2 * 2],
        _ => bytes,
    };
    let (text, _encoding, _has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
    text.replace('\u{feff}', "")
}

/// Decodes a PEM file so that each marker begins a line, since rustls silently skips any other
/// block. Such a block was pasted from YAML, or joined to a file without a final newline.
pub fn decode_pem(bytes: &[u8]) -> String {
    let text = decode(bytes).replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.split(['\r', '\n']).map(str::trim);
    lines.flat_map(|line| [line, "\n"]).collect()
}
