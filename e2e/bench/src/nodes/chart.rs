//! Draws a ladder as an SVG: each store's highest p99 against the number of nodes.

use super::count;
use super::ladder::Steps;
use super::verdict::P99_MAX;
use crate::svg::{self, COLOURS, GREY, label};

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 400.0;
/// The edges of the plot.
const LEFT: f64 = 70.0;
const RIGHT: f64 = WIDTH - 40.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = HEIGHT - 55.0;
/// The vertical axis is logarithmic, from 1 ms to this power of ten.
const DECADES: u32 = 4;

/// Draws one line for each store. A hollow point is a size that failed.
pub(super) fn draw(title: &str, lines: [(&str, &Steps); 2]) -> String {
    let sizes = lines.iter().flat_map(|(_, steps)| steps.keys());
    let most = sizes.max().copied().unwrap_or(1);
    let tick = tick(most);
    let end = most.next_multiple_of(tick);
    let x = |nodes: u64| LEFT + (RIGHT - LEFT) * nodes as f64 / end as f64;
    let mut svg = svg::begin(title, WIDTH, HEIGHT);
    let heading = format!("{title}: p99 in ms; a hollow point failed");
    svg += &label(LEFT, 25.0, "start", GREY, &heading);
    svg += &label(
        LEFT.midpoint(RIGHT),
        HEIGHT - 10.0,
        "middle",
        GREY,
        "the store's traffic of this many nodes",
    );
    for nodes in (0..=end).step_by(tick as usize) {
        svg += &label(x(nodes), BOTTOM + 22.0, "middle", GREY, &count(nodes));
    }
    for time in (0..=DECADES).map(|power| 10_u64.pow(power)) {
        let y = height(time as f64);
        let style = if time == P99_MAX as u64 {
            "stroke-dasharray='6 4'"
        } else {
            "opacity='0.3'"
        };
        svg += &format!("<path d='M{LEFT} {y:.1}H{RIGHT}' stroke='{GREY}' {style}/>\n");
        svg += &label(LEFT - 8.0, y + 5.0, "end", GREY, &count(time));
    }
    for (((name, steps), colour), legend) in
        lines.into_iter().zip(COLOURS).zip([RIGHT - 80.0, RIGHT])
    {
        svg += &label(legend, 25.0, "end", colour, name);
        let mut points = Vec::new();
        for (&nodes, verdict) in steps {
            let (x, y) = (x(nodes), height(verdict.worst_p99()));
            let fill = if verdict.passes(P99_MAX) {
                colour
            } else {
                "none"
            };
            svg += &format!(
                "<circle cx='{x:.1}' cy='{y:.1}' r='5' fill='{fill}' stroke='{colour}' stroke-width='2'/>\n"
            );
            points.push(format!("{x:.1},{y:.1}"));
        }
        let points = points.join(" ");
        svg += &format!(
            "<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>\n"
        );
    }
    svg + "</svg>\n"
}

/// The place of a time in milliseconds. A time beyond the axis is drawn at its end.
fn height(time: f64) -> f64 {
    BOTTOM - (BOTTOM - TOP) * (time.log10() / f64::from(DECADES)).clamp(0.0, 1.0)
}

/// A round distance between labels, so that at most eight follow the zero.
fn tick(most: u64) -> u64 {
    let power = 10_u64.pow((most / 8).max(1).ilog10());
    let round = [1, 2, 5, 10].map(|factor| factor * power);
    round
        .into_iter()
        .find(|tick| 8 * tick >= most)
        .unwrap_or(20 * power)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::verdict::Verdict;

    #[test]
    fn each_step_is_a_point_inside_the_plot_and_a_failed_one_is_hollow() {
        let step = |nodes, p99| {
            let verdict = Verdict {
                p99: [0.0, p99, 0.0],
                ..Verdict::default()
            };
            (nodes, verdict)
        };
        let theirs = Steps::from([step(10_000, 0.5), step(20_000, 60_000.0)]);
        let svg = draw(
            "busy",
            [
                ("etcd", &theirs),
                ("Ballast", &Steps::from([step(40_000, 100.0)])),
            ],
        );
        for point in [
            "cx='222.5' cy='345.0' r='5' fill='#d1650f'",
            "cx='375.0' cy='50.0' r='5' fill='none'",
            "cx='680.0' cy='197.5' r='5' fill='#2f81f7'",
        ] {
            assert!(svg.contains(point), "{point} is not in {svg}");
        }
    }
}
