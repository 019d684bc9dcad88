// The page's address is in the fragment, so a node serves only "/", and no user's name reaches a proxy's log.
import { useEffect, useState } from "preact/hooks";

export const href = (...path: string[]): string => `#/${path.map(encodeURIComponent).join("/")}`;

export function navigate(...path: string[]): void {
  location.hash = href(...path);
}

function currentPath(): string[] {
  try {
    return location.hash.slice(2).split("/").filter(Boolean).map(decodeURIComponent);
  } catch (error) {
    if (error instanceof URIError) return [location.hash];
    throw error;
  }
}

export function usePath(): string[] {
  const [path, setPath] = useState(currentPath);
  useEffect(() => {
    const update = () => setPath(currentPath());
    addEventListener("hashchange", update);
    update();
    return () => removeEventListener("hashchange", update);
  }, []);
  return path;
}
