//! The parts that all charts share.
//!
//! A chart has no background, and only colours that can be read on white and on black.

pub(crate) const GREY: &str = "#7a828c";
/// etcd's colour, and Ballast's.
pub(crate) const COLOURS: [&str; 2] = ["#d1650f", "#2f81f7"];

pub(crate) fn begin(title: &str, width: f64, height: f64) -> String {
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' \
         font-family='sans-serif' font-size='14' role='img'>\n<title>{title}</title>\n"
    )
}

pub(crate) fn label(x: f64, y: f64, anchor: &str, colour: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x:.1}' y='{y:.1}' text-anchor='{anchor}' fill='{colour}'>{text}</text>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_label_is_not_taken_for_markup() {
        let drawn = label(0.0, 0.0, "end", GREY, "<0.01 & less");
        assert!(drawn.ends_with(">&lt;0.01 &amp; less</text>\n"), "{drawn}");
    }
}
