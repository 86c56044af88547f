//! Draws Ballast's costs as bars, each as a multiple of etcd's.
//!
//! Promises: the axis is logarithmic, so half the cost is as long a bar as twice the cost. Gains
//! and losses differ in their direction as well as in their colour. No loss is cut short.

use crate::svg::{self, COLOURS, GREY, label};
use crate::table::{Spread, ratio};

const TITLE: &str = "Ballast's cost, divided by etcd's, on a logarithmic axis";
const WIDTH: f64 = 820.0;
/// Where the names of the bars end.
const NAMES_RIGHT: f64 = 320.0;
/// The edges of the plot. They leave room for the numbers beside the longest bars.
const LEFT: f64 = NAMES_RIGHT + 70.0;
const RIGHT: f64 = WIDTH - 50.0;
const TOP: f64 = 62.0;
const ROW_HEIGHT: f64 = 26.0;
const BAR_HEIGHT: f64 = 16.0;
const ARROW_LENGTH: f64 = 8.0;
/// The space between a bar and its number.
const GAP: f64 = 6.0;

/// A greater gain ends in an arrow, so that one extreme bar does not shrink all others.
const RATIO_MIN: f64 = 0.04;
/// The axis reaches at least this far, which leaves room for the heading of the losses.
const AXIS_END_MIN: f64 = 5.0;
const TICKS: [f64; 8] = [0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

/// A bar has the colour of the store that is ahead. Colour-blind readers can tell orange from blue.
const LOSS_COLOUR: &str = COLOURS[0];
const GAIN_COLOUR: &str = COLOURS[1];

pub(super) struct Bar {
    /// The heading above this bar and its neighbours.
    pub(super) group: &'static str,
    pub(super) name: &'static str,
    /// Ballast's cost, divided by etcd's.
    pub(super) ratio: Spread,
}

/// Places the ratios from [`RATIO_MIN`] to `end` between the edges of the plot.
struct Axis {
    end: f64,
}

impl Axis {
    fn fitting(bars: &[&Bar]) -> Self {
        let ratios = bars
            .iter()
            .flat_map(|bar| [bar.ratio.median, bar.ratio.max]);
        let finite = ratios.filter(|ratio| ratio.is_finite());
        Self {
            end: finite.fold(AXIS_END_MIN, f64::max),
        }
    }

    fn x(&self, ratio: f64) -> f64 {
        let shown = ratio.clamp(RATIO_MIN, self.end);
        LEFT + (RIGHT - LEFT) * (shown / RATIO_MIN).log(self.end / RATIO_MIN)
    }
}

/// Draws each median as a bar that starts at 1, and its spread as a stroke.
pub(super) fn draw<'a>(bars: impl IntoIterator<Item = &'a Bar>) -> String {
    let is_comparable = |bar: &&Bar| bar.ratio.median.is_finite();
    let bars: Vec<_> = bars.into_iter().filter(is_comparable).collect();
    let groups: Vec<_> = bars.chunk_by(|one, next| one.group == next.group).collect();
    let axis = Axis::fitting(&bars);
    let bottom = TOP + ROW_HEIGHT * (groups.len() + bars.len()) as f64;

    let mut svg = svg::begin(TITLE, WIDTH, bottom + 32.0);
    svg += &label(WIDTH / 2.0, 22.0, "middle", GREY, TITLE);
    let mut y = TOP + ROW_HEIGHT / 2.0;
    for group in groups {
        svg += &draw_heading(group[0].group, y);
        y += ROW_HEIGHT;
        for (row, bar) in group.iter().enumerate() {
            if row % 2 == 0 {
                svg += &draw_stripe(y);
            }
            svg += &draw_bar(bar, &axis, y);
            y += ROW_HEIGHT;
        }
    }

    svg + &draw_axis(&axis, bottom) + "</svg>\n"
}

fn draw_heading(text: &str, y: f64) -> String {
    let heading = label(GAP, y + 7.0, "start", GREY, text);
    format!("<g font-weight='bold'>{heading}</g>\n")
}

/// A faint band, which leads the eye from a name to its bar.
fn draw_stripe(y: f64) -> String {
    format!(
        "<path d='M0 {y}H{WIDTH}' stroke='{GREY}' stroke-width='{ROW_HEIGHT}' opacity='0.08'/>\n"
    )
}

fn draw_bar(bar: &Bar, axis: &Axis, y: f64) -> String {
    let Spread { median, min, max } = bar.ratio;
    let [start, end, mut left, right] = [1.0, median, min, max].map(|ratio| axis.x(ratio));
    let is_loss = median > 1.0;
    let colour = if is_loss { LOSS_COLOUR } else { GAIN_COLOUR };
    let baseline = y + 5.0;

    let mut svg = label(NAMES_RIGHT, baseline, "end", GREY, bar.name);
    svg += &stroke(&format!("M{start:.1} {y}H{end:.1}"), colour, BAR_HEIGHT);
    svg += &stroke(&format!("M{left:.1} {y}H{right:.1}"), GREY, 2.0);

    if median < RATIO_MIN {
        left -= ARROW_LENGTH;
        let top = y - BAR_HEIGHT / 2.0;
        svg += &format!("<path d='M{LEFT} {top}v{BAR_HEIGHT}L{left} {y}z' fill='{colour}'/>\n");
    }

    // The number stands beyond the spread, which would otherwise strike it through.
    let (x, anchor) = if is_loss {
        (right + GAP, "start")
    } else {
        (left - GAP, "end")
    };
    svg + &label(x, baseline, anchor, colour, &ratio(median))
}

/// Draws the line of equal cost, a heading on each side of that line, and the scale.
fn draw_axis(axis: &Axis, bottom: f64) -> String {
    let (even, above) = (axis.x(1.0), TOP - 10.0);
    let mut svg = stroke(&format!("M{even:.1} {TOP}V{bottom}"), GREY, 1.0);
    svg += &label(even - 10.0, above, "end", GAIN_COLOUR, "Ballast is ahead");
    svg += &label(even + 10.0, above, "start", LOSS_COLOUR, "etcd is ahead");

    svg += &stroke(&format!("M{LEFT} {bottom}H{RIGHT}"), GREY, 1.0);
    for tick in TICKS.into_iter().filter(|tick| *tick <= axis.end) {
        let x = axis.x(tick);
        svg += &stroke(&format!("M{x:.1} {bottom}v5"), GREY, 1.0);
        svg += &label(x, bottom + 22.0, "middle", GREY, &tick.to_string());
    }
    svg
}

fn stroke(path: &str, colour: &str, width: f64) -> String {
    format!("<path d='{path}' stroke='{colour}' stroke-width='{width}'/>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const AXIS: Axis = Axis { end: AXIS_END_MIN };

    fn bar(ratios: &[f64]) -> Bar {
        Bar {
            group: "Requests",
            name: "puts",
            ratio: Spread::of(ratios),
        }
    }

    #[test]
    fn half_the_cost_is_as_long_a_bar_as_twice_the_cost() {
        let gain = AXIS.x(1.0) - AXIS.x(0.5);
        let loss = AXIS.x(2.0) - AXIS.x(1.0);
        assert!(gain > 40.0 && (gain - loss).abs() < 0.01, "{gain}, {loss}");
    }

    #[test]
    fn a_gain_and_a_loss_have_their_own_colours_and_their_numbers_at_their_outer_ends() {
        let gain = draw_bar(&bar(&[0.4, 0.5, 1.2]), &AXIS, 0.0);
        let number = label(AXIS.x(0.4) - GAP, 5.0, "end", GAIN_COLOUR, "0.50");
        assert!(gain.contains(&number) && !gain.contains(LOSS_COLOUR));

        let loss = draw_bar(&bar(&[0.9, 2.0, 3.0]), &AXIS, 0.0);
        let number = label(AXIS.x(3.0) + GAP, 5.0, "start", LOSS_COLOUR, "2.00");
        assert!(loss.contains(&number) && !loss.contains(GAIN_COLOUR));
    }

    #[test]
    fn the_axis_grows_for_a_great_loss_and_a_great_gain_ends_in_an_arrow() {
        let axis = Axis::fitting(&[&bar(&[0.001]), &bar(&[40.0])]);
        assert!(axis.x(39.0) < axis.x(40.0) && axis.x(40.0) <= RIGHT);

        let has_arrow = |ratio| draw_bar(&bar(&[ratio]), &axis, 0.0).contains("z' fill=");
        assert!(has_arrow(0.001));
        assert!(!has_arrow(0.1) && !has_arrow(40.0));
    }

    #[test]
    fn a_cost_of_zero_or_a_missing_figure_leaves_the_chart_valid() {
        let drawn = draw(&[bar(&[0.0]), bar(&[1.0, 2.0, f64::INFINITY]), bar(&[])]);
        assert!(!drawn.contains("NaN") && !drawn.contains("inf"), "{drawn}");
        assert_eq!(drawn.matches(">puts<").count(), 2);
        assert_eq!(drawn.matches(">Requests<").count(), 1);
    }
}
