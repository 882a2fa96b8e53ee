//! Draws SVG plots. They have no background, and use mid-tones that are readable on both light and dark pages.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const WIDTH: u32 = 760;
/// The points of a longer line would overlap, so they are not marked.
const MAX_MARKED_POINTS: usize = 20;
const INK: RGBColor = RGBColor(0x76, 0x7e, 0x88);
const COLOURS: [RGBColor; 3] = [RGBColor(0x2f, 0x81, 0xf7), RGBColor(0xd9, 0x73, 0x0d), RGBColor(0x2d, 0xa4, 0x4e)];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A chart of up to three named lines with the same x values.
pub(crate) struct Panel {
    pub(crate) title: &'static str,
    pub(crate) lines: Vec<(&'static str, Vec<(u32, f64)>)>,
}

/// Draws labelled horizontal bars and a line at 1. Bars that cross the line have another colour.
pub(crate) fn ratios(axis: &str, bars: &[(&str, f64)]) -> anyhow::Result<String> {
    let count = bars.len().max(1) as f64;
    let max = bars.iter().map(|(_, value)| *value).fold(1.0, f64::max);

    svg(70 + 24 * count as u32, |area| {
        let mut chart = ChartBuilder::on(area);
        let chart = chart.margin(10).margin_left(390).x_label_area_size(50);
        let mut chart = chart.build_cartesian_2d(0.0..max * 1.1, 0.0..count)?;
        chart.configure_mesh().disable_mesh().axis_style(INK).label_style(font()).x_labels(8).x_desc(axis).draw()?;

        let style = font().pos(Pos::new(HPos::Right, VPos::Center));
        for (index, &(label, value)) in bars.iter().enumerate() {
            let colour = COLOURS[usize::from(value > 1.0)];
            let y = count - index as f64 - 0.5;
            chart.draw_series([Rectangle::new([(0.0, y - 0.33), (value, y + 0.33)], colour.filled())])?;
            let (left, middle) = chart.backend_coord(&(0.0, y));
            area.draw_text(label, &style, (left - 55, middle))?;
            area.draw_text(&format!("{value:.2}"), &style.color(&colour), (left - 8, middle))?;
        }

        chart.draw_series(DashedLineSeries::new([(1.0, 0.0), (1.0, count)], 6, 4, INK.stroke_width(2)))?;
        Ok(())
    })
}

/// Draws panels side by side, with evenly spaced x values.
pub(crate) fn lines(axis: &str, panels: &[Panel]) -> anyhow::Result<String> {
    svg(320, |area| {
        let areas = area.split_evenly((1, panels.len()));
        areas.iter().zip(panels).try_for_each(|(area, panel)| draw_panel(area, axis, panel))
    })
}

fn draw_panel(area: &Area<'_>, axis: &str, panel: &Panel) -> anyhow::Result<()> {
    let ticks = panel.lines.first().map_or(&[][..], |(_, points)| points);
    let max = panel.lines.iter().flat_map(|(_, points)| points).map(|(_, y)| *y).fold(0.01, f64::max);
    let mut chart = ChartBuilder::on(area);
    chart.caption(panel.title, font()).margin(10).margin_right(30).x_label_area_size(50).y_label_area_size(50);

    // The space above the highest point holds the legend.
    let mut chart = chart.build_cartesian_2d(0..ticks.len().saturating_sub(1), 0.0..max * 1.5)?;
    let tick = |index: &usize| ticks.get(*index).map(|(x, _)| x.to_string()).unwrap_or_default();
    let number = |y: &f64| (*y as f32).to_string();
    let mut mesh = chart.configure_mesh();

    // plotters 0.3.7 loops forever if an integer axis has no light lines.
    mesh.disable_x_mesh().y_max_light_lines(0).bold_line_style(INK.mix(0.2)).axis_style(INK).label_style(font());
    mesh.x_label_formatter(&tick).y_label_formatter(&number).y_labels(7).x_desc(axis).draw()?;

    for ((name, points), colour) in panel.lines.iter().zip(COLOURS) {
        let style = colour.filled().stroke_width(2);
        let point_size = if points.len() > MAX_MARKED_POINTS { 0 } else { 3 };
        let line = LineSeries::new(points.iter().map(|(_, y)| *y).enumerate(), style).point_size(point_size);
        chart.draw_series(line)?.label(*name).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }

    Ok(chart.configure_series_labels().position(SeriesLabelPosition::UpperLeft).label_font(font()).draw()?)
}

fn svg(height: u32, draw: impl FnOnce(&Area<'_>) -> anyhow::Result<()>) -> anyhow::Result<String> {
    let mut text = String::new();
    // Dropping the backend completes the document.
    draw(&SVGBackend::with_string(&mut text, (WIDTH, height)).into_drawing_area())?;
    Ok(text)
}

fn font() -> TextStyle<'static> {
    ("sans-serif", 17).into_font().color(&INK)
}
