# cmake -S examples/kuramoto_sivashinsky -B build/ks -DGalaSolver_DIR="$(gala-mpi --solver-dir)" && cmake --build build/ks
cmake_minimum_required(VERSION 3.16)
project(kuramoto_sivashinsky LANGUAGES C Fortran)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
find_package(GalaSolver REQUIRED OPTIONAL_COMPONENTS mpi)

add_executable(ks ks.f90 team_serial.c)
target_link_libraries(ks GalaSolver::fortran)

if(TARGET GalaSolver::mpi)
  add_executable(ks_mpi ks.f90 team_mpi.c)
  target_link_libraries(ks_mpi GalaSolver::fortran GalaSolver::mpi)
endif()
