/** A name on one line. A long one loses its middle, since keys and users often differ only at their ends. */
export function Name({ text, lengthMax = 36 }: { text: string; lengthMax?: number }) {
  const characters = [...text];
  if (characters.length <= lengthMax) return <span class="name">{text}</span>;

  const headLength = Math.floor(lengthMax / 3);
  const tailLength = lengthMax - headLength - 1;
  return (
    <span class="name" title={text}>
      {characters.slice(0, headLength).join("")}…{characters.slice(-tailLength).join("")}
    </span>
  );
}
