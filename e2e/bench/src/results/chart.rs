//! Draws Ballast's costs as bars, each as a share of etcd's.

use super::Measured;
use crate::svg::{self, COLOURS, GREY, label};
use crate::table::ratio;

const TITLE: &str = "Ballast's cost, divided by etcd's: shorter is better";
const WIDTH: f64 = 720.0;
/// The edges of the plot.
const LEFT: f64 = 330.0;
const RIGHT: f64 = WIDTH - 60.0;
const TOP: f64 = 60.0;
const ROW_HEIGHT: f64 = 26.0;
const BAR_HEIGHT: f64 = 16.0;

/// Draws the median of each line as a bar, and its spread as a stroke.
pub(super) fn draw(lines: &[Measured]) -> String {
    let comparable = |measured: &&Measured| measured.ratio().median.is_finite();
    let lines: Vec<_> = lines.iter().filter(comparable).collect();
    let longest = lines
        .iter()
        .map(|measured| measured.ratio().max)
        .fold(1.0, f64::max);
    let x = |share: f64| LEFT + (RIGHT - LEFT) * share / longest;
    let bottom = TOP + ROW_HEIGHT * lines.len() as f64;
    let [etcd_colour, colour] = COLOURS;

    let mut svg = svg::begin(TITLE, WIDTH, bottom + 10.0);
    svg += &label(WIDTH / 2.0, 22.0, "middle", GREY, TITLE);
    for (row, measured) in lines.iter().enumerate() {
        let (shares, y) = (measured.ratio(), TOP + ROW_HEIGHT * (row as f64 + 0.5));
        let [min, median, max] = [shares.min, shares.median, shares.max].map(x);
        svg += &label(LEFT - 10.0, y + 5.0, "end", GREY, measured.line.label);
        svg += &format!(
            "<path d='M{LEFT} {y}H{median:.1}' stroke='{colour}' stroke-width='{BAR_HEIGHT}'/>\n"
        );
        svg += &format!("<path d='M{min:.1} {y}H{max:.1}' stroke='{GREY}' stroke-width='2'/>\n");
        svg += &label(WIDTH - 10.0, y + 5.0, "end", GREY, &ratio(shares.median));
    }

    let even = x(1.0);
    svg += &label(even, TOP - 8.0, "middle", etcd_colour, "etcd");
    svg +=
        &format!("<path d='M{even:.1} {TOP}V{bottom}' stroke='{etcd_colour}' stroke-width='2'/>\n");
    svg + "</svg>\n"
}
