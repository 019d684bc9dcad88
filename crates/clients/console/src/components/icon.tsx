const PATHS = {
  logo: "M8 8h7q3 0 3-2.5M5 12h11q3 0 3-2M7 16h6q3 0 3 2",
  cluster: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.1M8 17h.1",
  top: "M3 12h4l3-8 4 16 3-8h4",
  jobs: "M12 3a9 9 0 1 0 .01 0M12 7v5l3 2",
  users: "M12 4a4 4 0 1 0 .01 0M4 21q1-6 8-6t8 6",
  procedures: "m8 7-5 5 5 5M16 7l5 5-5 5M13 5l-2 14",
  schemas: "M4 5h16v14H4zM4 10h16M10 10v9",
  access: "M12 3 4 6v6q0 6 8 9 8-3 8-9V6zM9 12l2 2 4-4",
  theme: "M20 14A8 8 0 1 1 10 4a7 7 0 0 0 10 10",
  leave: "M10 4H5v16h5M10 12h10M16 8l4 4-4 4",
};

export function Icon({ name }: { name: keyof typeof PATHS }) {
  return (
    <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
